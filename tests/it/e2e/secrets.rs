//! Tests `raptor secret`, and that only the intended members can read a secret.

use std::fs;
use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::runtime::Runtime;

use crate::cloud::faults::Weather;
use crate::cloud::{Dialect, Stub, TOKEN};
use crate::e2e::services::Shop;
use crate::e2e::text;
use crate::support::sandbox::Sandbox;
use crate::support::wait::wait_until;

const LIMIT: Duration = Duration::from_secs(30);

/// Returns the row of the secret `name` in `secret ls`.
fn row(sandbox: &Sandbox, name: &str) -> Value {
    let rows = sandbox.raptor(["secret", "ls", "-o", "json"]).success().stdout_json();
    let found = rows.as_array().unwrap().iter().find(|row| row["name"] == name).cloned();
    found.unwrap_or_else(|| panic!("no {name} in {rows}"))
}

fn wait_for_row(sandbox: &Sandbox, name: &str, key: &str, expected: &Value) {
    wait_until(LIMIT, &format!("{key} of {name} is {expected}"), || {
        let row = row(sandbox, name);
        if row[key] == *expected { Ok(()) } else { Err(row.to_string()) }
    });
}

/// Returns the files in raptor's home directory that contain `needle`.
pub(super) fn files_with(sandbox: &Sandbox, needle: &str) -> Vec<String> {
    let contains_needle = |file: &Path| {
        // Read only regular files, because reading a task's named pipe would block forever.
        let path = Some(sandbox.home().join(file)).filter(|path| path.is_file());
        let content = path.and_then(|path| fs::read(path).ok()).unwrap_or_default();
        content.windows(needle.len()).any(|window| window == needle.as_bytes())
    };
    let files = sandbox.files();
    files
        .iter()
        .filter(|file| contains_needle(file))
        .map(|file| file.display().to_string())
        .collect()
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn secrets_are_encrypted_for_members_and_list_former_readers() {
    let sandbox = Sandbox::new();
    sandbox.spawn(3);
    let secret = "correct horse battery staple";
    sandbox.raptor(["secret", "set", "token", "--note", "for tests"]).stdin(secret).success();
    assert_eq!(row(&sandbox, "token")["holders"], json!(["local-1", "local-2", "local-3"]));
    assert_eq!(row(&sandbox, "token")["recoverable"], true);
    // The operator who has the recovery key can read the secret, and so can a command on a member.
    let get = ["secret", "get", "token"];
    sandbox.raptor(get).success().stdout_is(secret);
    let member = sandbox.machine("local-2").display().to_string();
    let read = wait_until(LIMIT, "the secret at local-2", || {
        let run = sandbox.raptor(["--home", &member]).args(get).run();
        if run.code() == 0 { Ok(run) } else { Err(format!("{run:?}")) }
    });
    read.stdout_is(secret);
    let labelled = ["spawn", "--label", "zone=home"];
    sandbox.raptor(labelled).success();
    wait_for_row(
        &sandbox,
        "token",
        "holders",
        &json!(["local-1", "local-2", "local-3", "local-4"]),
    );
    let narrow = "only for those at home";
    sandbox.raptor(["secret", "set", "narrow", "--select", "zone=home"]).stdin(narrow).success();
    wait_for_row(&sandbox, "narrow", "holders", &json!(["local-4"]));
    sandbox.raptor(["secret", "ls"]).success().stdout_contains("zone=home");

    sandbox.raptor(["evict", "local-3", "--yes"]).success();
    wait_for_row(&sandbox, "token", "holders", &json!(["local-1", "local-2", "local-4"]));
    let reported = row(&sandbox, "token")["rotate"].clone();
    assert_eq!(
        (&reported[0]["node"], &reported[0]["reason"]),
        (&json!("local-3"), &json!("it is not a member any more"),)
    );
    sandbox.raptor(["secret", "ls"]).success().stdout_contains("known to local-3");
    let fresh = "a quite different horse";
    sandbox.raptor(["secret", "rotate", "token"]).stdin(format!("{fresh}\n")).success();
    let rotated = row(&sandbox, "token");
    assert_eq!((&rotated["rotate"], &rotated["note"]), (&json!([]), &json!("for tests")));

    // The secret is not stored or shown unencrypted anywhere.
    for needle in [secret, fresh, narrow] {
        assert_eq!(files_with(&sandbox, needle), Vec::<String>::new());
    }
    for words in [
        &["config", "get"][..],
        &["config", "export"],
        &["config", "log", "--all"],
        &["status"],
        &["secret", "ls", "-o", "json"],
    ] {
        let run = sandbox.raptor(words).run();
        // Just after an eviction, `status` may report a temporary problem.
        assert!(run.code() == 0 || run.stdout.starts_with("problem: "), "{run:?}");
        assert!(!run.stdout.contains(secret) && !run.stdout.contains(fresh), "{run:?}");
    }

    sandbox.raptor(["secret", "rm", "tokne"]).run().status(1).stderr_contains("\"token\"?");
    sandbox.raptor(["secret", "rm", "token", "--dry-run"]).success();
    sandbox.raptor(["secret", "rm", "token"]).success();
    let rows = sandbox.raptor(["secret", "ls", "-o", "json"]).success().stdout_json();
    assert!(rows.as_array().unwrap().iter().all(|row| row["name"] != "token"), "{rows}");
    let missing = sandbox.raptor(["secret", "rotate", "token"]).stdin("x").run().status(1);
    missing.stderr_contains("error: there is no secret \"token\"\n");
    let empty = sandbox.raptor(["secret", "set", "empty"]).run().status(1);
    empty.stderr_contains("error: nothing was entered\n");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn member_uses_a_cloud_token_that_is_stored_only_as_a_secret() {
    let runtime = Runtime::new().unwrap();
    let stub = runtime.block_on(Stub::start(Dialect::Hetzner, Weather::fair()));
    let sandbox = Sandbox::new();
    sandbox.spawn(2);
    let settings = json!({
        "driver": "hetzner", "api": stub.api(), "token_secret": "cloud", "region": "eu-1",
        "size": "small", "image": "7",
    });
    let set = ["config", "set", "compute_types.rented", &settings.to_string()];
    sandbox.raptor(set).success();
    sandbox.wait_for_value("local-2", "compute_types.rented.driver", &json!("hetzner"));
    let check = |sandbox: &Sandbox, home: &Path| {
        sandbox.raptor(["--home", home.to_str().unwrap(), "compute", "check", "rented"]).run()
    };
    let home = sandbox.machine("local-2");
    let missing = check(&sandbox, &home).status(1);
    missing.stderr_contains("cannot use the secret \"cloud\": there is no secret with this name");
    // Only the other member may read this secret.
    let set = ["secret", "set", "cloud", "--select", "local-1"];
    sandbox.raptor(set).stdin(format!("{TOKEN}\n")).success();
    wait_until(LIMIT, "the secret at local-2", || {
        let run = check(&sandbox, &home);
        let is_refused = run.stderr.contains("this machine has no key to decrypt it");
        if is_refused { Ok(()) } else { Err(format!("{run:?}")) }
    });
    let checked = wait_until(LIMIT, "the secret at local-1", || {
        let run = check(&sandbox, &sandbox.machine("local-1"));
        if run.code() == 0 { Ok(run) } else { Err(format!("{run:?}")) }
    });
    checked.stdout_contains("rented: ");
    // The user's home has the recovery key.
    sandbox.raptor(["compute", "check", "rented"]).success();
    // The token is not stored unencrypted in any file, yet the agent can use it for a rule.
    assert_eq!(files_with(&sandbox, TOKEN), Vec::<String>::new());
    sandbox.raptor(["secret", "set", "cloud"]).stdin(TOKEN).success();
    assert_eq!(row(&sandbox, "cloud")["holders"], json!(["local-1"]));
    // Either member may be the one that rents the machine.
    let set = ["secret", "set", "cloud", "--select", "local-1,local-2"];
    sandbox.raptor(set).stdin(TOKEN).success();
    let rule = ["rule", "add", "r", "--min", "1", "--max", "9", "--compute-type", "rented"];
    sandbox.raptor(rule).success();
    let wait_for_rented_machine = |sandbox: &Sandbox| {
        sandbox.raptor(["scale", "3", "--rule", "r"]).success();
        wait_until(LIMIT, "a machine is asked for at the cloud", || {
            let plan = sandbox.raptor(["plan"]).run();
            if stub.rented("raptor-") > 0 { Ok(()) } else { Err(format!("{plan:?}")) }
        });
    };
    wait_for_rented_machine(&sandbox);
    sandbox.raptor(["config", "set", "fleet.paused", "true"]).success();
    let violations = stub.world().violations.clone();
    assert!(violations.is_empty(), "{violations:#?}");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn binary_and_multi_line_secrets_reach_a_task_and_a_file_unchanged() {
    let shop = Shop::new(1);
    let sandbox = &shop.sandbox;
    let secrets = [
        ("binary", (0..=u8::MAX).rev().chain(*b"\n").collect()),
        ("lines", b"first\r\nsecond\n".to_vec()),
    ];
    for (name, value) in &secrets {
        sandbox.raptor(["secret", "set", name]).stdin(value.clone()).success();
    }
    let mounts = "    secrets: [binary, lines]
secrets: {binary: {external: true}, lines: {external: true}}
";
    shop.write_web("hello", 1, mounts);
    shop.deploy(&[]).success();

    for (name, value) in &secrets {
        let compare = format!(r#"cmp - "$CREDENTIALS_DIRECTORY/{name}""#);
        let exec = ["service", "exec", "-T", "shop/web", "sh", "-c", &compare];
        sandbox.raptor(exec).stdin(value.clone()).success();

        let file = sandbox.path().join(name);
        let get = ["-c", r#""$0" secret get "$1" > "$2""#, env!("CARGO_BIN_EXE_raptor"), name];
        sandbox.program("sh").args(get).arg(&file).success();
        assert_eq!(fs::read(file).unwrap(), *value);
    }
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn age_itself_decrypts_a_secret_with_the_recovery_key() {
    let sandbox = Sandbox::new();
    let founded = sandbox.raptor(["spawn"]).success();
    let key = sandbox.raptor(["secret", "recovery"]).success().stdout.trim().to_owned();
    assert!(founded.stderr.contains(&key), "{founded:?}");
    let value = "a longer value\nof two lines ".repeat(2000);
    sandbox.raptor(["secret", "set", "token"]).stdin(value.clone()).success();
    let document = wait_until(LIMIT, "the secret in the document", || {
        let document = sandbox.document_at("local-1");
        if document["secrets"]["token"].is_object() { Ok(document) } else { Err("not yet") }
    });
    let values = document["secrets"]["token"]["values"].as_object().unwrap();
    let value_of = values.values().next().unwrap();
    let decrypt = |sealed: &Value, identity: &Path| {
        let file = data_encoding::BASE64.decode(text(sealed).as_bytes()).unwrap();
        let identity = identity.to_str().unwrap();
        sandbox.program("age").args(["--decrypt", "-i", identity]).stdin(file).success().stdout
    };
    let sealed_key = value_of["recovery"].as_object().unwrap().values().next().unwrap();
    let value_key = sandbox.path().join("value.key");
    fs::write(&value_key, decrypt(sealed_key, Path::new(&key))).unwrap();
    assert_eq!(decrypt(&value_of["sealed"], &value_key), value);

    // A new recovery key replaces the old one, also for existing secrets.
    let before = row(&sandbox, "token")["recoverable"].clone();
    assert_eq!(before, true);
    sandbox.raptor(["secret", "recovery", "--new"]).success();
    let reported = sandbox.raptor(["secret", "recovery", "-o", "json"]).success().stdout_json();
    wait_until(LIMIT, "sealed to the new key", || {
        let document = sandbox.document_at("local-1");
        let values = document["secrets"]["token"]["values"].as_object().unwrap().clone();
        let keys = values.values().next().unwrap()["recovery"].clone();
        let only = json!([text(&reported["public"])]);
        let found: Vec<_> = keys.as_object().unwrap().keys().cloned().collect();
        if json!(found) == only { Ok(()) } else { Err(keys.to_string()) }
    });
}
