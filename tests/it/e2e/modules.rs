//! Tests that `raptor module install` puts the user's own modules on every member.

use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use crate::support::sandbox::Sandbox;

const MANIFEST: &str = "kind = \"provisioning\"\nname = \"greeter\"\ndescription = \"first\"\n\
     [variables]\ngreeting = \"hello\"\n[[steps]]\nname = \"greet\"\napply = \"greet.sh\"\n";

fn write_module(directory: &Path, manifest: &str) {
    fs::create_dir_all(directory).unwrap();
    fs::write(directory.join("module.toml"), manifest).unwrap();
    fs::write(directory.join("greet.sh"), "echo \"$greeting\"\n").unwrap();
}

fn git(directory: &Path, arguments: &[&str]) -> String {
    let mut command = Command::new("git");
    command.args(["-c", "user.name=t", "-c", "user.email=t@example.org", "-C"]).arg(directory);
    let output = command.args(arguments).output().unwrap();
    assert!(output.status.success(), "git {arguments:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

/// Creates a Git repository with one module and two commits. Returns the hash of the first commit,
/// which has the tag `one`.
fn create_repository(directory: &Path) -> String {
    let module = directory.join("provisioning/greeter");
    write_module(&module, MANIFEST);
    git(directory, &["init", "--quiet", "--initial-branch=main"]);
    git(directory, &["add", "."]);
    git(directory, &["commit", "--quiet", "--message", "one"]);
    git(directory, &["tag", "one"]);
    write_module(&module, &MANIFEST.replace("first", "second"));
    git(directory, &["commit", "--quiet", "--all", "--message", "two"]);
    git(directory, &["rev-parse", "one"])
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn installed_module_reaches_every_member_including_one_that_was_offline() {
    let sandbox = Sandbox::new();
    let repository_directory = sandbox.path().join("repository");
    let commit = create_repository(&repository_directory);
    let url = format!("file://{}", repository_directory.display());
    let installed = |at: Option<&str>| -> Value {
        let words = ["module", "ls", "-o", "json"];
        let run = at.map_or_else(|| sandbox.raptor(words), |at| sandbox.raptor_at(at, words));
        run.success().stdout_json()
    };

    // Without a cluster the module is installed in the user's home.
    let directory = repository_directory.join("provisioning/greeter");
    sandbox.raptor(["module", "install"]).arg(&directory).success();
    assert_eq!(installed(None)[0]["name"], "greeter");
    sandbox.raptor(["module", "rm", "greeter"]).success();
    assert_eq!(installed(None), json!([]));

    sandbox.spawn(3);
    let path = "modules.greeter.revision";
    let effective = |member: &str| {
        let words = ["config", "get", "server_types.greeter.description"];
        sandbox.raptor_at(member, words).success().stdout_json()
    };
    sandbox.kill_machine("local-3");
    // The pinned version is that of the tag, not the newer one of the branch.
    sandbox.raptor(["module", "install", &format!("{url}@one")]).success().stderr_contains(&commit);
    assert_eq!(installed(None)[0]["revision"], json!(commit));
    for member in ["local-1", "local-2"] {
        sandbox.wait_for_value(member, path, &json!(commit));
    }
    let home = sandbox.machine("local-3").display().to_string();
    let _agent = sandbox.raptor(["--home", &home, "agent", "run"]).start();
    sandbox.wait_for_value("local-3", path, &json!(commit));
    assert_eq!(effective("local-3"), json!("first"));
    let hashes = ["local-1", "local-3"].map(|member| installed(Some(member))[0]["sha256"].clone());
    assert_eq!(hashes[0], hashes[1]);
    // The module and its settings can be used at once.
    let set = ["config", "set", "provision.variables.greeter.greeting", "3"];
    let refused = sandbox.raptor_at("local-3", set).run().status(1);
    refused.stderr_contains("provision.variables.greeter.greeting: expected a string, found 3");

    sandbox.raptor(["module", "install", &url]).success();
    let newest = git(&repository_directory, &["rev-parse", "main"]);
    for member in ["local-2", "local-3"] {
        sandbox.wait_for_value(member, path, &json!(newest));
    }
    assert_eq!(effective("local-3"), json!("second"));
    sandbox.raptor_at("local-2", ["module", "rm", "greeter"]).success();
    for member in ["local-1", "local-3"] {
        sandbox.wait_for_value(member, path, &Value::Null);
    }
    sandbox.raptor(["module", "rm", "greeter"]).run().status(1).stderr_contains("no module");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn invalid_module_is_not_installed() {
    let sandbox = Sandbox::new();
    let directory = sandbox.path().join("greeter");
    write_module(&directory, &MANIFEST.replace("greet.sh", "missing.sh"));
    let install = || sandbox.raptor(["module", "install"]).arg(&directory).run();
    install().status(1).stderr_contains("the module has no file \"missing.sh\"");
    write_module(&directory, MANIFEST);
    fs::write(directory.join("large"), vec![0; 600 * 1024]).unwrap();
    install().status(1).stderr_contains("the limit is 500 files of 524288 bytes");
    fs::remove_file(directory.join("module.toml")).unwrap();
    install().status(1).stderr_contains("there is no module in");
    let nowhere = ["module", "install", "file:///nowhere/at/all"];
    sandbox.raptor(nowhere).run().status(1).stderr_contains("git, file:///nowhere/at/all: ");
    assert!(!sandbox.home().join("mutable_config.json").exists());
}
