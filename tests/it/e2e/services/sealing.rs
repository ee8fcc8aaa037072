//! Tests that the values and files of a revision are encrypted wherever no task uses them.

use std::fs;

use serde_json::Value;

use crate::e2e::secrets::files_with;
use crate::e2e::services::{LIMIT, Shop};
use crate::support::load::get;
use crate::support::process::Process;
use crate::support::wait::wait_until;

const WEB_SECRET: &str = "    restart: always
    secrets: [key]
secrets: {key: {file: key}}
";

fn secret_names(shop: &Shop) -> Vec<String> {
    let rows = shop.sandbox.raptor(["secret", "ls", "-o", "json"]).success().stdout_json();
    rows.as_array().unwrap().iter().map(|row| row["name"].as_str().unwrap().to_owned()).collect()
}

fn wait_for_word(shop: &Shop) {
    wait_until(LIMIT, "the word", || match get(shop.port) {
        Ok(response) if format!("{response:?}").contains("hidden-word") => Ok(()),
        other => Err(format!("{other:?}")),
    });
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn revision_is_sealed_and_one_later_member_starts_it_alone() {
    let shop = Shop::new(1);
    let sandbox = &shop.sandbox;
    let before = secret_names(&shop);
    shop.write(".env", "WORD=hidden-word\n");
    shop.write("key", "hidden-key");
    shop.write_web("'${WORD}'", 1, WEB_SECRET);
    shop.deploy(&[]).success();
    sandbox.raptor(["spawn"]).success();
    sandbox.wait_for_alive(2);
    let packs = sandbox.machine("local-2").join("services/packs");
    wait_until(LIMIT, "the files at the later member", || {
        match fs::read_dir(&packs).map(Iterator::count) {
            Ok(2..) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    for needle in ["hidden-", "IO::Socket"] {
        let mut files = files_with(sandbox, needle);
        files.retain(|file| !file.contains("local-1/services/"));
        assert_eq!(files, Vec::<String>::new(), "{needle}");
    }
    assert_eq!(files_with(sandbox, "hidden-key"), Vec::<String>::new());

    // An operator without any key gets `already_deployed` too, even after the recovery key has
    // changed.
    let stranger = sandbox.path().join("stranger");
    let redeploy = || -> Value {
        let deploy =
            sandbox.raptor_at("local-2", ["deploy", "-o", "json", "--home"]).arg(&stranger);
        deploy.arg(sandbox.path().join("shop/compose.yaml")).success().stdout_json()["result"]
            .clone()
    };
    assert_eq!(redeploy(), "already_deployed");
    sandbox.raptor(["secret", "recovery", "--new"]).success();
    assert_eq!(redeploy(), "already_deployed");

    // Simulate a reboot, which loses the decrypted files in memory.
    let home = sandbox.machine("local-1");
    sandbox.kill_machine("local-1");
    for command in ["task supervise", "server.pl"] {
        sandbox.processes_with(&[command]).iter().for_each(Process::kill);
    }
    fs::remove_dir_all(fs::read_link(home.join("services/memory")).unwrap()).unwrap();
    sandbox.raptor(["--home", home.to_str().unwrap(), "agent", "start"]).success();
    let read = ["service", "exec", "shop/web", "--", "sh", "-c", "cat $CREDENTIALS_DIRECTORY/*"];
    let wait_for_files = || {
        wait_until(LIMIT, "the secret", || {
            let run = sandbox.raptor(read).run();
            if run.stdout == "hidden-key" { Ok(()) } else { Err(format!("{run:?}")) }
        });
    };
    wait_for_files();

    sandbox.raptor(["destroy", "local-1", "--yes"]).success();
    wait_for_word(&shop);
    wait_for_files();
    sandbox.raptor(["service", "rm", "shop"]).success();
    assert_eq!(secret_names(&shop), before);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn app_gets_no_secret_of_another_app_or_of_raptor() {
    let shop = Shop::new(1);
    let deploy = |app: &str, key: &str, source: &str| {
        let text = format!(
            "name: {app}
services: {{a: {{provider: {{type: process, options: {{command: sleep 1000}}}}, secrets: [{key}]}}}}
secrets: {{{key}: {source}}}"
        );
        shop.write("compose.yaml", &text);
        shop.deploy(&[]).env("VALUE", app).run()
    };
    deploy("shop", "db_password", "{environment: VALUE}").success();
    let names = secret_names(&shop);
    let password = names.iter().find(|name| name.starts_with("shop-db-password-")).unwrap();
    deploy("shop-db", "password", "{environment: VALUE}").success();
    for app in ["shop", "shop-db"] {
        let read = [
            "service",
            "exec",
            &format!("{app}/a"),
            "--",
            "sh",
            "-c",
            "cat $CREDENTIALS_DIRECTORY/*",
        ];
        shop.sandbox.raptor(read).success().stdout_is(app);
    }
    let takeover = shop.sandbox.raptor(["secret", "set", password]).stdin("shared").run();
    takeover.status(1).stderr_contains("belongs to the app shop");
    let reserved = shop.sandbox.raptor(["secret", "set", "acme-account"]).stdin("mine").run();
    reserved.status(1).stderr_contains("raptor itself creates the secret");
    for (name, why) in
        [(password.as_str(), "belongs to the app shop"), ("backup-proof", "raptor's own")]
    {
        deploy("blog", "key", &format!("{{external: true, name: {name}}}"))
            .status(1)
            .stderr_contains(why);
    }
    shop.sandbox.raptor(["destroy", "--all", "--yes"]).success();
}
