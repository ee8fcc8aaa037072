//! Checks the rules of `ARCHITECTURE.md` that the compiler cannot check inside a crate.

use std::path::{Path, PathBuf};

use crate::source::{self, Source};

/// The features of the agent, from the bottom to the top. A feature imports only features of lower
/// layers.
const AGENT_LAYERS: [&[&str]; 9] = [
    &["cluster", "process"],
    &["hooks", "host", "peers", "secrets"],
    &["backups", "bans", "blobs", "journal", "net", "ring"],
    &["fleet", "ingress", "monitors"],
    &["tasks"],
    &["scheduler", "upgrade", "usage"],
    &["alerts", "node", "volumes"],
    &["server"],
    &["daemon"],
];

fn layer_of(feature: &str) -> Option<usize> {
    AGENT_LAYERS.iter().position(|layer| layer.contains(&feature))
}

/// Returns the files below `directory` without tests, comments and string literals.
fn shipped_code(directory: &str) -> Vec<(PathBuf, String)> {
    let mut files = Vec::new();
    for (path, text) in source::rust_files(directory) {
        if !source::is_test_file(&path) && !path.ends_with("testing.rs") {
            let code = Source::parse(&text).code;
            files.push((path, source::blank(&code, &source::test_modules(&code).0)));
        }
    }
    files
}

fn words(code: &str) -> impl Iterator<Item = &str> {
    code.split(|character: char| !character.is_alphanumeric() && character != '_')
        .filter(|word| !word.is_empty())
}

/// Returns the names that directly follow `crate::`, including those in `crate::{a, b}`.
fn imported_modules(code: &str) -> Vec<&str> {
    let mut modules = Vec::new();
    for rest in code.split("crate::").skip(1) {
        if rest.starts_with('{') {
            modules.extend(words(&rest[..source::block_end(rest, 0)]));
        } else {
            modules.extend(words(rest).next());
        }
    }
    modules
}

#[test]
fn features_of_the_agent_import_only_lower_layers() {
    for (path, code) in shipped_code("src/agent") {
        let module = path.with_extension("");
        let feature = module.iter().nth(2).unwrap().to_str().unwrap();
        if feature == "lib" {
            continue;
        }

        let layer = layer_of(feature).unwrap_or_else(|| panic!("add {feature} to AGENT_LAYERS"));
        for imported in imported_modules(&code) {
            let is_lower = layer_of(imported).is_some_and(|other| other < layer);
            assert!(imported == feature || is_lower, "{} imports {imported}", path.display());
        }
    }
}

/// The simulation replaces `Host`. An agent that bypassed it would depend on the test's machine.
#[test]
fn event_loop_reads_the_machine_only_through_its_host() {
    let readers = [
        "interfaces::broadcast_destinations",
        "interfaces::own_networks",
        "machine_facts::os_name",
    ];
    for (path, code) in shipped_code("src/agent") {
        if path.with_extension("").starts_with("src/agent/node") {
            for reader in readers {
                assert!(!code.contains(reader), "{} calls {reader}", path.display());
            }
        }
    }
}

#[test]
fn grouped_imports_are_found() {
    assert_eq!(
        imported_modules("use crate::{bans, ring}; crate::node::run();"),
        ["bans", "ring", "node"]
    );
}

/// What a role permits is decided in `src/model/purpose.rs`. These files only name or show a role.
const FILES_THAT_COMPARE_ROLES: [&str; 9] = [
    "src/agent/node/membership/admission.rs",
    "src/agent/node/nearby_workers.rs",
    "src/cli/commands/ticket.rs",
    "src/cli/output/members.rs",
    "src/compose/deploy.rs",
    "src/machines/executor/ssh_ready.rs",
    "src/model/action.rs",
    "src/planner/machines/fleet/view.rs",
    "src/planner/machines/keep.rs",
];

#[test]
fn code_asks_for_members_by_purpose_and_not_by_role() {
    for (path, code) in shipped_code("src") {
        let comparisons = ["== Role::", "!= Role::", "== Some(Role::", "!= Some(Role::", "&Role::"];
        let compares = comparisons.iter().any(|comparison| code.contains(comparison));
        let is_listed = FILES_THAT_COMPARE_ROLES.iter().any(|file| path == Path::new(file));
        assert!(is_listed || !compares, "{} must use `Role::may`", path.display());
    }
}

#[test]
fn only_one_module_chooses_the_words_of_problems() {
    for (path, code) in shipped_code("src") {
        let is_wording = ["src/planner/problems", "src/model/problem"]
            .iter()
            .any(|module| path.with_extension("").starts_with(module));
        let creates = ["Problem::new(Reason::", "Problem::with_command(", "steps!["];
        let creates = creates.iter().any(|call| code.replace(['\n', ' '], "").contains(call));
        assert!(is_wording || !creates, "{} must report a condition instead", path.display());
    }
}

#[test]
fn client_library_does_not_use_the_terminal() {
    for (path, code) in shipped_code("src/client") {
        for word in ["clap", "indicatif", "is_terminal", "termios", "ctrl_c"] {
            assert!(source::find_words(&code, word).is_empty(), "{} uses {word}", path.display());
        }
    }
}

#[test]
fn client_library_does_not_use_the_standard_streams() {
    let streams = [
        "io::stdin",
        "io::stdout",
        "io::stderr",
        "stdin()",
        "stdout()",
        "stderr()",
        "Stdio::inherit",
    ];
    for (path, code) in shipped_code("src/client") {
        for stream in streams {
            assert!(!code.contains(stream), "{} uses {stream}", path.display());
        }
    }
}

/// The page and the commands share operations through the client library.
#[test]
fn page_does_not_import_commands() {
    for (path, code) in shipped_code("src/cli/web") {
        assert!(!code.contains("commands::"), "{} imports a command", path.display());
    }
}

/// A job that is missing from `file_jobs.rs` would fail only inside the sandbox of systemd.
#[test]
fn child_process_accepts_every_file_job() {
    let list =
        std::fs::read_to_string(source::root().join("src/agent/daemon/file_jobs.rs")).unwrap();
    for (_, code) in shipped_code("src/agent") {
        for rest in code.split("impl FileJob for ").skip(1) {
            let job = words(rest).next().unwrap();
            assert!(
                list.contains(&format!(" {job}::NAME => perform::<{job}>")),
                "{job} is not listed"
            );
        }
    }
}
