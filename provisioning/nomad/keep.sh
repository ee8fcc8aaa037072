set -eu
if [ "$servers" = 4 ]; then
    echo "the variable servers must be 3 or 5: four tolerate no more failures than three" >&2
    exit 1
fi
[ -L /usr/local/bin/raptor-nomad ] ||
    tell "Nomad is licensed under the Business Source License 1.1, which forbids offering it in competition with its makers"
ln -sfn /usr/local/lib/raptor-nomad/keeper /usr/local/bin/raptor-nomad
keep_running raptor-nomad /usr/local/lib/raptor-nomad/keeper
