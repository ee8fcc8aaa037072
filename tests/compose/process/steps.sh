# What a program finds when it starts.
set -eu

image entry <<'END'
ENV OF_IMAGE=image
USER 1234
ENTRYPOINT ["sh", "-c", "echo \"image $# $*\" >/tmp/arguments; exec sleep 9999", "sh"]
CMD ["default"]
END
echo DOTENV=dotenv >.env
export FROM_SHELL=shell
up

inside plain <<'END'
kibibytes() { df -k --output=size "$1" | tail -n 1; }
runs_in() { cp /bin/true "$1" && "$1/true"; }
poll test -s /arguments
see "arguments of a command that is a list" cat /arguments
see "variable with quotes and blanks" sh -c 'echo "$QUOTED" | tr " " _'
see "variable with a line break" sh -c 'printenv LINES | tr "\n" /'
see "empty variable" sh -c 'echo "[${EMPTY-unset}]"'
see "variable of env_file" printenv FROM_FILE
see "variable in both env_file and environment" printenv OVERRIDDEN
see "variable without a value that the shell has" printenv FROM_SHELL
see "variable without a value that nobody has" echo "${NEVER_SET-unset}"
see "variable of .env in the file" printenv FROM_DOTENV
see "variable of .env that the file does not use" echo "${DOTENV-unset}"
see "default of a variable" printenv DEFAULTED
see "escaped dollar sign" printenv DOLLAR
see "hostname" cat /proc/sys/kernel/hostname
see "domainname" cat /proc/sys/kernel/domainname
see "working_dir that the image lacks" pwd
see "first process with init" cat /proc/1/comm
see "dns_search" sed -n 's/^search //p' /etc/resolv.conf
see "dns_opt" grep -o 'attempts:[0-9]' /etc/resolv.conf
see "extra_hosts" getent hosts fixed
see "extra_hosts with host-gateway" works grep -q '^[0-9.]*[[:space:]]machine$' /etc/hosts
see "cap_add and cap_drop" sed -n 's/^CapBnd://p' /proc/self/status
see "sysctls" cat /proc/sys/net/core/somaxconn
# Those of the first process: runc 1.1 sometimes gives a program of `exec` the hard limit as its soft one.
see "ulimits" sed -n 's/^Max open files *\([0-9]*\) *\([0-9]*\).*/\1 \2/p' /proc/1/limits
see "shm_size" kibibytes /dev/shm
see "oom_score_adj" cat /proc/1/oom_score_adj
see "devices" stat -c '%F %t:%T' /dev/nothing
see "size of a tmpfs" kibibytes /programs
see "programs run in a tmpfs with exec" works runs_in /programs
see "programs run in a tmpfs without exec" works runs_in /scratch
see "owner and mode of a tmpfs" stat -c '%u:%g %a' /owned
see "size of a mount of the type tmpfs" kibibytes /long
END
see "mem_limit" inspect plain '{{.HostConfig.Memory}}'
see "pids_limit" inspect plain '{{.HostConfig.PidsLimit}}'
see "dns" inspect plain '{{.HostConfig.Dns}}'
see "labels" inspect plain '{{.Config.Labels.purpose}}'
see "container is called APP-SERVICE-1" works prints "/$APP-plain-1" inspect plain '{{.Name}}'
see "container has Compose's labels" works prints plain \
    inspect plain '{{index .Config.Labels "com.docker.compose.service"}}'

inside locked <<'END'
poll test -s /tmp/arguments
see "entrypoint drops the command of the image" cat /tmp/arguments
see "user and group" sh -c 'id -u; id -g'
see "group_add" id -G
see "files can be written with read_only" works touch /var/tmp/new
see "tmpfs can be written with read_only" works touch /tmp/new
see "cap_drop of all" sed -n 's/^CapBnd://p' /proc/self/status
see "no-new-privileges" sed -n 's/^NoNewPrivs://p' /proc/self/status
see "network_mode none has a route" works has_lines 2 /proc/net/route
END
see "tty" inspect locked '{{.Config.Tty}}'
see "logging" \
    inspect locked '{{.HostConfig.LogConfig.Type}} {{index .HostConfig.LogConfig.Config "max-size"}}'
see "limits of deploy.resources" inspect locked '{{.HostConfig.NanoCpus}} {{.HostConfig.Memory}}'

inside image <<'END'
poll prints sleep cat /proc/1/comm || true
see "first process without init" cat /proc/1/comm
see "entrypoint and command of the image" cat /tmp/arguments
see "user of the image" id -u
see "variable of the image" printenv OF_IMAGE
END
inside command <<'END'
poll test -s /tmp/arguments
see "command that is a text, after the entrypoint of the image" cat /tmp/arguments
see "variable in both the image and the file" printenv OF_IMAGE
END
