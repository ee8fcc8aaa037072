//! Tests that the parser accepts valid command lines and rejects invalid ones.

use clap::CommandFactory;

use super::*;

/// One example of each form of every command.
const VALID_COMMAND_LINES: &[&str] = &[
    "spawn --compute-type docker --server-type headless --count 3 --label a=b",
    "spawn --name web-1 --count 1",
    "spawn --name web-1 --no-provision --no-join",
    "slave root@a:2222 b -i key --via jump --concurrent 4 --no-provision",
    "slave --inventory hosts.json",
    "add root@a",
    "join root@a",
    "ticket create --ttl 10m --uses 2",
    "ticket ls",
    "ticket revoke abc",
    "members --rejoin",
    "status",
    "top shop --since 1h",
    "doctor --bundle web-1",
    "agent logs -f --tail 20 web-1",
    "events -f --kind exec --since 10m",
    "events send flush shop",
    "chat",
    "chat hands off",
    "ssh",
    "ssh web-1 --info-only",
    "ssh web-1 -- ls -l",
    "exec --on zone=home --timeout 5s -- uname -a",
    "exec web-1 uname -a",
    "ssh root@web-1 ls -l",
    "cp -rp a b web-1:/tmp",
    "net links --node web-1",
    "net ping web-1 -n 0 -i 200ms -t 5s",
    "net trace web-1 -n 1 -m 5",
    "agent metrics",
    "agent start",
    "net ping web-1 -n 0",
    "net trace web-1",
    "net forward 8080:web-1:80",
    "net proxy 1080",
    "net ban add 203.0.113.7 2001:db8::7 --ttl 30d",
    "net relay root@web:443",
    "module install owner/repository@v1.2",
    "module ls",
    "module rm web",
    "module hook cluster_change",
    "net forward 8080:web-1:80 [::1]:0:web-2:22",
    "net relay root@web:443 -i key --via jump",
    "net proxy *:1080 --direct --login-file f",
    "evict web-1",
    "destroy --all",
    "destroy web-1 web-2",
    "prune",
    "prune --force web-1 web-2",
    "clean --delete-recovery-keys",
    "plan",
    "scale 5",
    "scale 0 --rule web",
    "rule add web --select zone=home --min 2 --max 3 --compute-type local --ttl 2h",
    "rule ls",
    "rule rm web",
    "module install ./modules/web",
    "artefact add --target aarch64 ./raptor",
    "artefact add --seal vault --name data ./file",
    "artefact ls",
    "artefact get data ./file",
    "artefact rm data",
    "compute ls",
    "compute check docker",
    "compute catalog hetzner",
    "compute conformance ./raptor-driver-mine --settings mine.json --secret token=/t",
    "compute image --compute-type docker --server-type consul --image mine:1",
    "secret set token --select zone=home --note x",
    "secret set token",
    "secret ls",
    "secret get token",
    "backup",
    "backup /mnt/b s3://bucket --keep 3 --secret s3",
    "restore /mnt/b --key k --compute-type local --force --destroy-old",
    "restore /mnt/b --drill",
    "deploy a.yaml b.yaml --app shop --service web --set A=b --detach",
    "run nginx -p 8080:80 -e A=b --volume data:/data --name web -- nginx -g x",
    "services",
    "service exec shop/db -- psql -U postgres",
    "service exec -it -u root -w /app -e A=b -e C web ls -l",
    "service run --rm -T --entrypoint sh -f a.yaml --env-file e web",
    "service run shop/web -- migrate --all",
    "service config -f a.yaml --profile tools --services",
    "service history",
    "logs",
    "ps",
    "service scale shop/web=3",
    "service rollback shop 9f3c",
    "service rm shop",
    "image push shop/web:1",
    "service certificates --renew shop.example.org",
    "volume create media --driver directory",
    "volume backup shop_db nas",
    "volume restore shop_db --at latest --from nas",
    "volume recover --from nas",
    "logs -f shop/web -n 10 --since 5m",
    "secret rm token",
    "secret rotate token",
    "secret recovery --new",
    "config get --layer document",
    "config get mesh.rings",
    "config set mesh.rings 3",
    "config unset mesh.rings",
    "config edit",
    "config apply file.json",
    "config apply -",
    "config export",
    "config log",
    "config diff",
    "config diff 3f9ac1",
    "config revert 3f9ac1",
    "config check file.json",
    "config schema",
    "context ls",
    "context use default",
    "context show",
    "context rm default",
    "agent run",
    "agent supervise",
    "agent status",
    "agent stop",
    "agent init",
    "agent adopt",
    "agent connect",
    "completion bash",
    "version -o json",
    "connect-stream web-1 22",
];

fn parse(text: &str) -> Result<Arguments, clap::Error> {
    Arguments::try_parse_from(text.split_whitespace())
}

#[test]
fn command_line_definition_is_valid() {
    Arguments::command().debug_assert();
}

#[test]
fn global_options_work_before_and_after_the_command() {
    for text in [
        "raptor -c two -o json --home /h -y --dry-run members",
        "raptor members -c two --json --home /h -y --dry-run",
    ] {
        let global = parse(text).unwrap().global;
        assert_eq!(global.cluster.as_ref().unwrap().as_str(), "two");
        assert!(global.format().is_json() && global.yes && global.dry_run);
        assert_eq!(global.home.as_deref(), Some(std::path::Path::new("/h")));
    }
}

#[test]
fn every_documented_command_line_is_accepted() {
    for text in VALID_COMMAND_LINES {
        if let Err(error) = parse(&format!("raptor {text}")) {
            panic!("{text}: {error}");
        }
    }
}

#[test]
fn invalid_command_lines_are_refused_as_usage_errors() {
    for text in [
        "",
        "spawn --count 0",
        "slave",
        "slave -oProxyCommand=x@a",
        "exec",
        "cp web-1:a",
        "destroy",
        "destroy --all web-1",
        "net ping",
        "net ping web-1 -i 1ms",
        "net ping web-1 -t 0s",
        "net trace web-1 -m 33",
        "net ban add",
        "net ban add 203.0.113.0/24",
        "net ban add 203.0.113.7 --ttl 31d",
        "net forward",
        "net forward 80:web-1",
        "net forward 80:web-1:0",
        "net proxy",
        "net proxy a:b:c",
        "-c Not_A_Name members",
        "-q -v members",
        "ticket create --ttl soon",
        "scale",
        "scale many",
        "rule add web",
        "deploy --set A",
        "logs shop/",
        "service exec shop/web",
        "unknown",
    ] {
        let error = parse(&format!("raptor {text}")).unwrap_err();
        assert_eq!(error.exit_code(), 2, "{text}");
    }
}
