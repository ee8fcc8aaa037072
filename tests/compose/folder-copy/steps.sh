# What containers see of the project folder. ./tree is only read, and ./data may be written.
set -eu

mkdir -p tree/private tree/empty/inner tree/shared site home code/modules ../sibling
(
    cd tree
    echo text | tee file .hidden "a ü" private/file >/dev/null
    printf '#!/bin/sh\necho runs\n' >program
    chmod 755 program
    chown 999:998 file private
    chmod 640 file
    chmod 700 private
    chmod 3775 shared
    ln -s file to-file
    ln -s private to-folder
    ln -s /etc/debian_version to-container
    ln -s nowhere dangling
    touch -d @1000000000 file private
)
cp -a tree data
chown 70:71 data
chmod 750 data
echo site | tee site/app.conf ../sibling/file code/modules/own >/dev/null
echo override >override.conf
ln -s site linked
echo key >key.pem
chmod 600 key.pem
chown 1000 key.pem home
up

for folder in tree data; do
    [ $folder = tree ] && where="in a mount with ro" || where="in a written mount"
    inside app <<END
cd /$folder
see "owner and mode of a file $where" stat -c '%u:%g %a' file
see "owner and mode of a folder $where" stat -c '%u:%g %a' private
see "setgid and sticky bit $where" stat -c %a shared
see "times of a file and a folder $where" stat -c %Y file private
see "empty folders $where" find empty
see "links to a file and a folder $where" readlink to-file to-folder
see "links that lead out or nowhere $where" readlink to-container dangling
see "hidden and unusual names $where" cat .hidden "a ü"
see "program $where" ./program
END
done
inside app <<'END'
see "owner and mode of a mounted folder" stat -c '%u:%g %a' /data
see "a folder with ro can be written" works touch /tree/new
see "a file that is mounted into a mounted folder" cat /site/app.conf
see "a folder hides what the image has there" ls /usr/share/doc
see "a folder beside the project" cat /sibling/file
see "a mount whose source is a link" cat /linked/app.conf
see "a folder that is missing" stat -c '%F %u:%g %a' /missing
see "an unnamed volume hides a part of a mounted folder" ls /code/modules
END
inside user <<'END'
see "a file that only the container's user reads" content /key.pem
see "a folder of the container's user can be written" works touch /home/user/new
see "the whole project as a mount" cat /project/override.conf
END
