#!/bin/sh
# Creates a disposable cluster, tests an app on it, and destroys the cluster again.
set -eu
cd "$(dirname "$0")"

# With a name of its own, this script cannot touch another cluster.
export RAPTOR_CLUSTER="test-$$"
trap 'raptor destroy --all --yes' EXIT

# If the job is killed before the trap can run, the machines expire after an hour.
raptor spawn --count 3 --ttl 1h
raptor deploy

# Replace these lines with your own tests.
url=http://127.0.0.1:${WEB_PORT:-8080}
curl --fail --silent --show-error "$url" | grep 'Hello from CI'
raptor service restart ci/web
curl --fail --silent --show-error "$url" | grep 'Hello from CI'
