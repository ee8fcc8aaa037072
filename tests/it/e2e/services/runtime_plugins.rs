//! Tests runtime plug-ins, using the example plug-in for bubblewrap.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use crate::e2e::services::{LIMIT, Shop};
use crate::support::load::get;
use crate::support::process::MARK;
use crate::support::wait::wait_until;

const PLUGIN: &str = "raptor-runtime-bubblewrap";

/// Installs the example plug-in on `member`, and returns its path.
fn install(shop: &Shop, member: &str) -> PathBuf {
    let directory = shop.sandbox.machine(member).join("runtimes");
    fs::create_dir(&directory).unwrap();
    let example = Path::new(env!("CARGO_MANIFEST_DIR")).join("examples/runtime").join(PLUGIN);
    fs::copy(example, directory.join(PLUGIN)).unwrap();
    directory.join(PLUGIN)
}

fn write_service(shop: &Shop, options: &Value, mut service: Value) {
    service["provider"] = json!({"type": "bubblewrap", "options": options});
    service["environment"] =
        json!({"WORD": "sandboxed", "PATH": ".:/usr/bin:/bin", MARK: format!("${{{MARK}}}")});
    shop.write(
        "compose.yaml",
        &json!({"services": {"web": service}, "volumes": {"data": {}}}).to_string(),
    );
}

/// Deploys the app. Retries for as long as the deploy fails because no member has noticed its new
/// plug-in yet.
fn deploy_once_enabled(shop: &Shop) {
    let run = wait_until(LIMIT, "a member with the plug-in", || {
        let run = shop.deploy(&[]).run();
        if run.code() != 0 && run.stderr.contains("has the provider") {
            Err(run.stderr)
        } else {
            Ok(run)
        }
    });
    run.success();
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn tasks_run_only_on_members_that_have_the_plugin() {
    let shop = Shop::new(3);
    let options = json!({"command": "perl server.pl $$PORT", "files": ["server.pl"]});
    let service = json!({"ports": [format!("{}:8000", shop.port)], "deploy": {"replicas": 2}});
    write_service(&shop, &options, service);
    shop.deploy(&[]).run().status(1).stderr_contains(PLUGIN);

    let installed = install(&shop, "local-2");
    deploy_once_enabled(&shop);
    assert_eq!(shop.service("web")["nodes"], json!(["local-2"]));
    assert!(get(shop.port).unwrap().starts_with("sandboxed"));

    let drain = |flags: &[&str]| shop.sandbox.raptor([&["drain", "local-2"], flags].concat());
    drain(&["--dry-run"]).run().status(1).stdout_contains("cannot move shop/web");
    drain(&[]).run().status(1).stderr_contains(PLUGIN);
    shop.sandbox.raptor(["members"]).success().stdout_contains("Drained");
    drain(&["--undo"]).success();

    install(&shop, "local-3");
    fs::remove_file(installed).unwrap();
    wait_until(LIMIT, "both tasks on local-3", || {
        let web = shop.service("web");
        if web["nodes"] == json!(["local-3"]) && web["ready"] == 2 { Ok(()) } else { Err(web) }
    });
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn sandboxed_task_writes_only_its_volume_and_stops_gracefully() {
    let shop = Shop::new(1);
    install(&shop, "local-1");
    let script = "trap 'sleep 1; echo saved >data/state; exit' TERM; echo started; touch ready; sleep 3600 & wait";
    let mut options = json!({"command": ["sh", "-c", script], "network": "none"});
    let check = json!({"test": "test -e ready", "interval": "500ms", "retries": 20});
    let service = json!({"volumes": ["data:data"], "healthcheck": check});
    write_service(&shop, &options, service.clone());
    deploy_once_enabled(&shop);

    let raptor = |line: &str| shop.sandbox.raptor(line.split(' '));
    let inside = |script: &str| raptor("service exec shop/web -- sh -c").arg(script);
    inside("test ! -e /var/log && ! touch /x && grep -c : /proc/net/dev")
        .success()
        .stdout_is("1\n");
    inside("printf '#!/bin/sh\\necho escaped' >bwrap && chmod +x bwrap").success();
    inside("echo $PATH").success().stdout_is(".:/usr/bin:/bin\n");

    raptor("cp").arg(shop.sandbox.path().join("shop/server.pl")).arg("shop/web:data/").success();
    inside("test -s data/server.pl").success();
    raptor("ps -q").success().stdout_is("shop/web\n");
    raptor("logs -t shop").success().stdout_contains("Z started");

    raptor("service restart shop/web").success();
    inside("cat data/state").success().stdout_is("saved\n");

    options["netwrok"] = json!("none");
    write_service(&shop, &options, service);
    shop.deploy(&[]).run().status(1).stderr_contains("unknown option NETWROK");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn volume_is_recovered_only_on_a_member_with_the_plugin() {
    let shop = Shop::new(3);
    install(&shop, "local-1");
    write_service(&shop, &json!({"command": "sleep 3600"}), json!({"volumes": ["data:data"]}));
    deploy_once_enabled(&shop);
    let raptor = |line: &str| shop.sandbox.raptor(line.split(' '));
    let wait_for_output = |line: &str, part: &str| {
        wait_until(LIMIT, part, || {
            let run = raptor(line).run();
            let output = run.stdout + &run.stderr;
            if output.contains(part) { Ok(output) } else { Err(output) }
        })
    };

    let status = wait_for_output("status", "could not be recovered on");
    let bystander = if status.contains("recovered on local-2") { "local-3" } else { "local-2" };
    raptor("volume snapshot shop_data").success();
    wait_for_output("plan --without local-1", PLUGIN);
    wait_for_output("plan --without local-2 local-3", "shop_data survives, but loses its copies");
    shop.sandbox.kill_machine("local-1");
    wait_for_output("volume recover shop_data --dry-run", PLUGIN);

    install(&shop, bystander);
    wait_for_output("volume recover shop_data --dry-run", &format!("starts on {bystander}"));
    raptor("volume recover shop_data --yes").success();
    assert_eq!(shop.service("web")["nodes"], json!([bystander]));
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn drain_fails_if_the_moved_task_does_not_become_ready() {
    let shop = Shop::new(2);
    install(&shop, "local-1");
    let service = json!({
        "restart": "always",
        "healthcheck": {"test": "true", "interval": "500ms"},
        "deploy": {"update_config": {"order": "stop-first"}},
    });
    write_service(&shop, &json!({"command": "sleep 3600"}), service);
    deploy_once_enabled(&shop);

    fs::write(install(&shop, "local-2"), "#!/bin/sh\nexit 1\n").unwrap();
    wait_until(LIMIT, "a second member with the plug-in", || {
        let plan = shop.sandbox.raptor(["drain", "local-1", "--dry-run"]).run().stdout;
        if plan.contains("to another member") { Ok(()) } else { Err(plan) }
    });

    let drain = shop.sandbox.raptor(["drain", "local-1"]).limit(2 * LIMIT).run();
    drain.status(1).stderr_contains("but are not ready: shop/web");
}
