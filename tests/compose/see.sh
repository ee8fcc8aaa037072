# Helper functions for the steps. They work on the machine and, through `inside`, in a container.
set -eu

# see NAME COMMAND...: records one behaviour. Its value is the command's output, as words on one line.
see() (
    name=$1
    shift
    value=$("$@") || value="$value (error)"
    set -f
    # shellcheck disable=SC2086
    set -- $value
    printf '%s: %s\n' "$name" "${*:-(nothing)}"
)

# either YES NO COMMAND...: prints YES if the command succeeds, else NO.
either() (
    yes=$1 no=$2
    shift 2
    if "$@" >&2; then echo "$yes"; else echo "$no"; fi
)

works() { either yes no "$@"; }
kept() { either kept gone test -e "$1"; }
# lines FILE: prints the number of lines, or 0 if the file is missing.
lines() { if [ -e "$1" ]; then wc -l <"$1"; else echo 0; fi; }
has_lines() { [ "$(lines "$2")" -ge "$1" ]; }
content() { cat "$1" || echo "not readable"; }
ask() { perl net.pl ask "$@"; }
answers() { [ "$(ask "$@")" != "no answer" ]; }

# prints TEXT COMMAND...: succeeds if the command's output is TEXT.
prints() (
    text=$1
    shift
    [ "$("$@")" = "$text" ]
)

# poll COMMAND...: repeats the command every $PAUSE seconds until it succeeds, for at most $PATIENCE seconds.
poll() (
    deadline=$(($(date +%s) + ${PATIENCE:-30})) pause=0.1
    until "$@" >&2; do
        [ "$(date +%s)" -lt "$deadline" ] || return 1
        sleep "$pause"
        pause=${PAUSE:-0.4}
    done
)

# soon COMMAND...: like `ask`, but first waits for a server that may not be listening yet.
soon() {
    poll answers "$@" || true
    ask "$@"
}
