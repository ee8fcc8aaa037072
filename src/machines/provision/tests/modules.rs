//! Tests modules with packages, files, variables and checks in a real shell.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use crate::provision::tests::no_progress;
use crate::provision::tests::world::{FakeMachine, provision, step};
use crate::provision::{FileSpec, ModuleInput, ProvisionSpec, StepSpec};

fn file(source: &str, path: &str, mode: u32) -> FileSpec {
    FileSpec { source: source.to_owned(), path: path.to_owned(), mode, owner: None }
}

async fn applied(world: &FakeMachine, spec: &ProvisionSpec) -> Vec<String> {
    provision(&world.host, spec, &no_progress()).await.unwrap().applied
}

fn one_module(world: &FakeMachine, steps: Vec<StepSpec>) -> ProvisionSpec {
    let mut spec = world.spec();
    spec.modules[0].steps = steps;
    spec
}

#[tokio::test]
async fn module_files_are_installed_repaired_and_rolled_back() {
    let world = FakeMachine::new();
    let mut placing = step("place", "echo reloaded >>\"$RAPTOR_ROOT/reloads\"");
    placing.files = vec![file("conf", "/etc/it's/conf", 0o640)];
    let mut spec = one_module(&world, vec![placing]);
    spec.modules[0].files = vec![("conf".to_owned(), b"one\0".to_vec())];
    let path = world.path("etc/it's/conf");
    assert_eq!(applied(&world, &spec).await, ["test/place"]);
    assert_eq!(fs::read(&path).unwrap(), b"one\0");
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o7777, 0o640);
    assert!(applied(&world, &spec).await.is_empty());
    // Changes of the content and the mode are repaired.
    fs::write(&path, "mine").unwrap();
    assert_eq!(applied(&world, &spec).await, ["test/place"]);
    fs::set_permissions(&path, fs::Permissions::from_mode(0o666)).unwrap();
    assert_eq!(applied(&world, &spec).await, ["test/place"]);
    assert_eq!(fs::read_to_string(world.path("reloads")).unwrap().lines().count(), 3);
    // If a later step fails, the file is restored.
    spec.modules[0].files[0].1 = b"two".to_vec();
    spec.modules[0].steps.push(step("bad", "exit 1"));
    let error = provision(&world.host, &spec, &no_progress()).await.unwrap_err();
    assert_eq!(fs::read(&path).unwrap(), b"one\0");
    assert!(error.undone.contains(&"step test/place".to_owned()), "{:?}", error.undone);
}

#[tokio::test]
async fn module_variables_reach_scripts_unchanged_and_changes_are_applied() {
    let world = FakeMachine::new();
    let mut spec =
        one_module(&world, vec![step("tell", "printf %s \"$motto\" >\"$RAPTOR_ROOT/motto\"")]);
    for motto in ["it's $HOME; `id` \\ \"\n*", "", "é"] {
        spec.modules[0].variables = vec![("motto".to_owned(), motto.to_owned())];
        assert_eq!(applied(&world, &spec).await, ["test/tell"]);
        assert_eq!(fs::read_to_string(world.path("motto")).unwrap(), motto);
        assert!(applied(&world, &spec).await.is_empty());
    }
}

#[tokio::test]
async fn interrupted_step_is_repeated_even_if_its_check_succeeds() {
    let world = FakeMachine::new();
    let mut placing = step("place", "test -e \"$RAPTOR_ROOT/ready\"");
    placing.files = vec![file("conf", "/etc/conf", 0o644)];
    placing.undo = Some("exit 1".to_owned());
    let mut spec = one_module(&world, vec![placing]);
    spec.modules[0].files = vec![("conf".to_owned(), b"one".to_vec())];
    // Provision once without the step, so that the home stays when it fails.
    let steps = std::mem::take(&mut spec.modules[0].steps);
    assert!(applied(&world, &spec).await.is_empty());
    spec.modules[0].steps = steps;
    provision(&world.host, &spec, &no_progress()).await.unwrap_err();
    fs::write(world.path("ready"), "").unwrap();
    fs::write(world.path("etc/conf"), "one").unwrap();
    assert_eq!(applied(&world, &spec).await, ["test/place"]);
}

#[tokio::test]
async fn successful_module_check_skips_the_steps_of_an_unchanged_module() {
    let world = FakeMachine::new();
    let mut counted = step("count", "echo >>\"$RAPTOR_ROOT/applied\"");
    counted.check = Some("echo >>\"$RAPTOR_ROOT/looked\"; test -e \"$RAPTOR_ROOT/applied\"".into());
    let mut spec = one_module(&world, vec![counted]);
    spec.modules[0].check = Some("test ! -e \"$RAPTOR_ROOT/doubt\"".to_owned());
    spec.modules.push(ModuleInput { name: "other".to_owned(), ..ModuleInput::default() });
    spec.modules[1].steps = vec![step("always", "echo >>\"$RAPTOR_ROOT/others\"")];
    let looked = || fs::read_to_string(world.path("looked")).unwrap().lines().count();
    assert_eq!(applied(&world, &spec).await, ["test/count", "other/always"]);
    let before = looked();
    assert!(applied(&world, &spec).await.is_empty());
    assert_eq!(looked(), before, "its steps were looked at");
    fs::write(world.path("doubt"), "").unwrap();
    assert!(applied(&world, &spec).await.is_empty());
    assert_eq!(looked(), before + 1);
    spec.modules[0].steps[0].apply = Some("echo again >>\"$RAPTOR_ROOT/applied\"".to_owned());
    fs::remove_file(world.path("doubt")).unwrap();
    assert_eq!(applied(&world, &spec).await, ["test/count"]);
}

#[tokio::test]
async fn unsupported_package_manager_is_rejected_before_any_change() {
    let world = FakeMachine::new();
    let mut install = step("install", "");
    install.packages = [("nix".to_owned(), vec!["web".to_owned()])].into();
    let spec = one_module(&world, vec![install]);
    let error = provision(&world.host, &spec, &no_progress()).await.unwrap_err();
    let message = error.cause.to_string();
    assert!(message.starts_with("test/install has no packages for "), "{message}");
    assert!(message.ends_with(", only for nix"), "{message}");
    assert_eq!(world.installed_files(), Vec::<String>::new());
}

#[test]
fn shell_functions_for_module_scripts_have_valid_syntax() {
    for shell in ["sh", "bash"] {
        let mut check = std::process::Command::new(shell);
        let outcome = check
            .args(["-n", "-c", crate::provision::script::MODULE_SHELL_FUNCTIONS])
            .output()
            .unwrap();
        assert!(outcome.status.success(), "{shell}: {outcome:?}");
    }
}

#[test]
fn machines_of_a_fleet_reboot_at_different_times() {
    let script = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../provisioning/unattended-upgrades/reboot-time.sh"
    );
    let time = |machine: u32, window: &str| {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("etc")).unwrap();
        fs::write(root.path().join("etc/machine-id"), format!("{machine:032x}\n")).unwrap();
        let mut shell = std::process::Command::new("sh");
        shell.arg(script).env("RAPTOR_ROOT", root.path());
        shell.env("reboot_time", "23:09").env("reboot_window", window);
        let output = shell.output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    let times: std::collections::BTreeSet<String> =
        (0..10).map(|machine| time(machine, "120")).collect();
    assert!(times.len() >= 8, "{times:?}");
    let hours = ["\"23:", "\"00:", "\"01:"];
    assert!(times.iter().all(|time| hours.iter().any(|hour| time.contains(hour))), "{times:?}");
    assert_eq!(time(1, "0"), "Unattended-Upgrade::Automatic-Reboot-Time \"23:09\";\n");
}

/// Returns a module that could lock the operator out, like the firewall. Its only step has the
/// given `check`.
fn risky_module(check: &str) -> ModuleInput {
    let mut rules = step("rules", "touch \"$RAPTOR_STATE/unconfirmed.it\" \"$RAPTOR_ROOT/rules\"");
    rules.check = Some(check.to_owned());
    ModuleInput {
        name: "guarded".to_owned(),
        reconnect: true,
        steps: vec![rules],
        ..ModuleInput::default()
    }
}

#[tokio::test]
async fn risky_change_is_confirmed_before_later_modules_use_up_its_time() {
    let world = FakeMachine::new();
    let later = step("later", "test ! -e \"$RAPTOR_STATE/unconfirmed.it\"");
    let mut spec = one_module(&world, vec![later]);
    spec.modules.insert(0, risky_module("test -e \"$RAPTOR_ROOT/rules\""));
    assert_eq!(applied(&world, &spec).await, ["guarded/rules", "test/later"]);
    // An interrupted run has left its change unconfirmed.
    let mark = world.path("var/lib/raptor/steps/unconfirmed.it");
    fs::write(&mark, "").unwrap();
    assert!(applied(&world, &spec).await.is_empty());
    assert!(!mark.exists());
}

#[tokio::test]
async fn risky_change_that_has_reverted_itself_is_no_success() {
    let world = FakeMachine::new();
    let mut spec = world.spec();
    // The check succeeds when the step finishes, and fails once the new connection has been made.
    spec.modules.push(risky_module("test -e \"$RAPTOR_STATE/unconfirmed.it\""));
    let error = provision(&world.host, &spec, &no_progress()).await.unwrap_err();
    assert_eq!(error.step, "guarded/rules");
    assert!(error.last_lines.concat().contains("was reverted"), "{:?}", error.last_lines);
}
