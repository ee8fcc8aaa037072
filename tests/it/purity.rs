//! Checks two rules that crate dependencies cannot enforce: decision-making code uses no I/O from
//! the standard library, and `unsafe` stays in its two files. See `ARCHITECTURE.md`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use crate::source;

/// Crates and modules that make decisions and do no I/O.
const PURE: [&str; 17] = [
    "src/client/apps/app_secrets",
    "src/client/apps/deploy/draft",
    "src/client/apps/deploy/plan",
    "src/client/doctor/diagnosis",
    "src/client/doctor/firewall",
    "src/cli/web/board",
    "src/cli/web/guard",
    "src/cli/web/login",
    "src/cli/web/overview",
    "src/model",
    "src/store/bans",
    "src/compose",
    "src/planner",
    "src/mesh",
    "src/store/journal",
    "src/store/secrets",
    "src/gateway/hashing",
];

/// The exceptions within [`PURE`] that may do I/O.
const IO_MODULES: [&str; 6] = [
    "src/mesh/socket",
    "src/mesh/interfaces",
    "src/mesh/stream",
    "src/mesh/tun",
    "src/store/journal/store",
    "src/store/secrets/vault",
];

/// What a module without I/O must not use, and why.
const IMPURE: [(&str, &str); 27] = [
    ("tokio", "an async runtime"),
    ("std::fs", "the file system"),
    ("std::process", "processes"),
    ("std::thread", "threads"),
    ("std::env", "the environment"),
    ("std::io::stdin", "the terminal"),
    ("std::io::stdout", "the terminal"),
    ("std::io::stderr", "the terminal"),
    ("UdpSocket", "a socket"),
    ("TcpStream", "a socket"),
    ("TcpListener", "a socket"),
    ("UnixStream", "a socket"),
    ("UnixListener", "a socket"),
    ("UnixDatagram", "a socket"),
    ("SystemTime::now", "a clock"),
    ("Instant", "a clock"),
    ("getrandom", "randomness of its own"),
    ("thread_rng", "randomness of its own"),
    ("rand::rng", "randomness of its own"),
    ("rand::random", "randomness of its own"),
    ("rand::make_rng", "randomness of its own"),
    ("OsRng", "randomness of its own"),
    ("SysRng", "randomness of its own"),
    ("from_os_rng", "randomness of its own"),
    ("RandomState", "randomness of its own"),
    ("HashMap", "an order that changes from run to run"),
    ("HashSet", "an order that changes from run to run"),
];

const UNSAFE_FILES: [&str; 2] = ["src/machines/ssh/parent_death.rs", "src/mesh/tun/kernel.rs"];

/// Returns one line for each violation in `files`, which are pairs of a repository path and its
/// text.
fn find_violations(files: &[(PathBuf, String)]) -> Vec<String> {
    let test_files = declared_test_files(files);
    let mut found = Vec::new();
    for (path, text) in files {
        let code = source::Source::parse(text).code;
        let module = path.with_extension("");
        let at = |place| format!("{}:{}", path.display(), source::line_of(&code, place));
        if !UNSAFE_FILES.iter().any(|allowed| path == Path::new(allowed)) {
            for word in ["unsafe", "unsafe_code"] {
                for place in source::find_words(&code, word) {
                    found.push(format!("{}: `{word}` outside {UNSAFE_FILES:?}", at(place)));
                }
            }
        }
        let is_test = source::is_test_file(path)
            || test_files.iter().any(|test| module.starts_with(test.with_extension("")));
        let is_pure = PURE.iter().any(|pure| module.starts_with(pure))
            && !IO_MODULES.iter().any(|io| module.starts_with(io));
        if is_pure && !is_test {
            let shipped = source::blank(&code, &source::test_modules(&code).0);
            for (word, what) in IMPURE {
                for place in source::find_words(&shipped, word) {
                    found.push(format!("{}: `{word}` ({what}) in a module without I/O", at(place)));
                }
            }
        }
    }
    found
}

/// Returns the files that a parent module declares with `#[cfg(test)] mod name;`.
fn declared_test_files(files: &[(PathBuf, String)]) -> BTreeSet<PathBuf> {
    let mut declared = BTreeSet::new();
    for (path, text) in files {
        let code = source::Source::parse(text).code;
        let directory = match path.file_name().and_then(|name| name.to_str()) {
            Some("lib.rs" | "main.rs") => path.parent().unwrap().to_owned(),
            _ => path.with_extension(""),
        };
        for name in source::test_modules(&code).1 {
            declared.insert(directory.join(format!("{name}.rs")));
        }
    }
    declared
}

#[test]
fn code_that_decides_does_no_io_and_unsafe_code_stays_in_its_files() {
    let files = source::rust_files("src");
    for module in PURE.iter().chain(&IO_MODULES) {
        let exists = files.iter().any(|(path, _)| path.with_extension("").starts_with(module));
        assert!(exists, "{module} has moved, so nothing checks it");
    }
    let violations = find_violations(&files);
    assert!(violations.is_empty(), "\n{}", violations.join("\n"));
}

#[track_caller]
fn assert_caught(path: &str, text: &str, part: &str) {
    let found = find_violations(&[(PathBuf::from(path), text.to_owned())]);
    assert!(found.iter().any(|line| line.contains(part)), "{path}: {text}: {found:?}");
}

#[track_caller]
fn assert_accepted(path: &str, text: &str) {
    assert_eq!(find_violations(&[(PathBuf::from(path), text.to_owned())]), [""; 0]);
}

#[test]
fn io_in_a_pure_module_is_reported() {
    for (word, _) in IMPURE {
        assert_caught(
            "src/mesh/gossip.rs",
            &format!("fn a() {{ {word}::b(); }}"),
            "module without I/O",
        );
    }
    assert_caught("src/mesh/core.rs", "use tokio::time;", "module without I/O");
    assert_caught("src/model/a.rs", "use std::time::Instant;", "module without I/O");
    assert_accepted("src/mesh/socket.rs", "use tokio::net::UdpSocket;");
    assert_accepted("src/mesh/stream/packet_channel.rs", "use tokio::sync::mpsc;");
    assert_accepted("src/mesh/core.rs", "use std::net::SocketAddr;\nuse rand::rngs::SmallRng;");
    assert_accepted(
        "src/mesh/gossip/a.rs",
        "#[cfg(test)]\nmod tests {\n fn a() { std::fs::b(); }\n}",
    );
    let files = [
        (PathBuf::from("src/mesh/gossip.rs"), "#[cfg(test)]\nmod sim;".to_owned()),
        (PathBuf::from("src/mesh/gossip/sim.rs"), "use std::collections::HashMap;".to_owned()),
    ];
    assert_eq!(find_violations(&files), [""; 0]);
}

#[test]
fn unsafe_code_outside_the_allowed_files_is_reported() {
    assert_caught("src/machines/ssh.rs", "fn a() { unsafe { b() } }", "outside");
    assert_caught("src/mesh/lib.rs", "#![allow(unsafe_code)]", "outside");
    for path in UNSAFE_FILES {
        assert_accepted(path, "#![allow(unsafe_code)]\nfn a() { unsafe { b() } }");
    }
}

/// A simulated kernel replaces the randomness of keys, so the binary must never install one.
#[test]
fn only_tests_install_a_simulated_kernel() {
    for (path, text) in source::rust_files("src") {
        assert!(!source::Source::parse(&text).code.contains("Kernel for "), "{}", path.display());
    }
}
