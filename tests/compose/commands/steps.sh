# exec, run, logs, config, ps, and the options that choose files.
set -eu

see "config has the final values" works mentions "$PORT_1" config
see "run before the first up" run app sh -c 'echo first | tee /data/first'
poll prints "" containers "" --all || true
see "containers that are left after run" containers "" --all
up
wait_for answers 127.0.0.1 "$PORT_1"
see "what run wrote to a volume before the first up" execute app cat /data/first

binary_input() { seq 300000 | tr 1 '\0' | execute app cksum; }
see "folder and variables of exec" execute app sh -c 'pwd; echo "$WORD"'
see "exit status of exec" status execute app sh -c 'exit 7'
see "binary input of exec" binary_input
see "exec keeps errors out of its output" execute app sh -c 'echo output; echo errors >&2'
see "exec as another user" execute -u 1234:4321 app sh -c 'id -u; id -g'

with_input() { echo input | run app cat; }
container=$(containers app)
see "folder and variables of run, beside a service with a port" run app sh -c 'pwd; echo "$WORD"'
see "exit status of run" status run app sh -c 'exit 7'
see "input of run" with_input
see "run of a service behind a profile, with its own command" run tool
see "run reaches the services" run tool perl /net.pl ask app 8000
see "run leaves the service's container alone" works poll prints "$container" containers app

see "logs has the output" works mentions to-output logs app
see "logs has the errors" works mentions to-errors logs app
see "logs in the app's folder" works mentions to-output logs
see "ps lists the service" works mentions app ps

echo WORD=from-file >other.env
up -f compose.yaml -f more.yaml --env-file other.env
see "up with -f twice" execute app printenv MORE
see "up with --env-file" execute app printenv WORD
