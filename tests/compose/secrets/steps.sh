# Secrets and configs, for an image whose user is not root.
set -eu

image user <<'END'
USER nobody
END
echo horse >password
echo key >private
chown 65534 private
chmod 600 private
echo setting >plain.conf
printf '#!/bin/sh\necho runs\n' >script
chmod 755 script
export TOKEN=battery
up

inside app <<'END'
cd /run/secrets
see "secret from a file, for the user of the image" content file
see "size of a secret that ends with a line break" stat -c %s file
see "owner and mode of a secret from a file" stat -c '%u:%g %a' file
see "secret from a variable, for the user of the image" content variable
see "owner and mode of a secret from a variable" stat -c '%u:%g %a' variable
see "secret with another name" content other-name
see "secret with an absolute target" content /etc/elsewhere
see "uid, gid and mode of a secret" stat -c '%u:%g %a' owned
see "secret from a file that only its owner reads" content private
see "a secret from a file can be written" works sh -c ': >>private'
see "config from a file" content /plain
see "owner and mode of a config from a file" stat -c '%u:%g %a' /plain
see "config from a file that is a program" /usr/local/bin/script
see "config with content" content /etc/text.conf
see "owner and mode of a config with content" stat -c '%u:%g %a' /etc/text.conf
see "config from a variable" content /etc/variable.conf
see "uid, gid and mode of a config" stat -c '%u:%g %a' /etc/variable.conf
END
see "a service has secrets that it does not name" works execute other test -e /run/secrets/file

echo staple >password
echo changed >plain.conf
up
inside app <<'END'
see "changed secret after up" content /run/secrets/file
see "changed config after up" content /plain
END
