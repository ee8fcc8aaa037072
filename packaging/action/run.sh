#!/bin/sh
# Implements action.yml. `start` runs at the step that uses the action, and `stop` runs at the end of the job.
set -eu

fail() { printf '::error::%s\n' "$*"; exit 1; }

start() {
    # The runner empties RUNNER_TEMP after each job. The random name separates all jobs and attempts.
    folder=$(TMPDIR=$RUNNER_TEMP mktemp -d)
    mkdir "$folder/bin"
    if [ -n "${INPUT_PROGRAM:-}" ]; then
        cp "$INPUT_PROGRAM" "$folder/bin/raptor"
        chmod 755 "$folder/bin/raptor"
    elif [ -n "${INPUT_URL:-}" ]; then
        curl -fsSL -o "$folder/install.sh" "${INPUT_URL%/}/install.sh"
        sh "$folder/install.sh" --url "$INPUT_URL" --dir "$folder/bin"
    else
        fail "set the input url (the address of a release) or program (the path of a raptor)"
    fi
    export RAPTOR_HOME="$folder/home" RAPTOR_CLUSTER=ci
    # Save the directory before creating machines, so that `stop` can clean up after a cancelled `spawn`.
    echo "folder=$folder" >>"$GITHUB_STATE"
    echo "$folder/bin" >>"$GITHUB_PATH"
    printf 'RAPTOR_HOME=%s\nRAPTOR_CLUSTER=%s\n' "$RAPTOR_HOME" "$RAPTOR_CLUSTER" >>"$GITHUB_ENV"
    set -f
    # shellcheck disable=SC2086 # The input is a list of words.
    exec "$folder/bin/raptor" spawn --ttl "${INPUT_TTL:-1h}" ${INPUT_ARGUMENTS:-}
}

stop() {
    [ -n "${STATE_folder:-}" ] || return 0
    # Name the home and the cluster explicitly. A step may have pointed the environment at another cluster.
    exec "$STATE_folder/bin/raptor" --home "$STATE_folder/home" --cluster ci destroy --all --yes
}

"$1"
