//! Tests the installer: packs a release, serves it on loopback and installs it. A small script
//! stands in for the binary, because a release build takes minutes.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use crate::source;
use crate::support::keys::KeyPair;
use crate::support::run::Invocation;
use crate::support::sandbox::Sandbox;
use crate::support::service::Service;

/// All commands that `install.sh` may use, besides `curl` or `wget`.
const TOOLS: [&str; 14] = [
    "cat",
    "chmod",
    "cp",
    "gzip",
    "mkdir",
    "mktemp",
    "mv",
    "rm",
    "sed",
    "sh",
    "sha256sum",
    "ssh-keygen",
    "tar",
    "uname",
];

/// The files of a release, and a sandbox in which to install it.
struct Release {
    sandbox: Sandbox,
    directory: PathBuf,
    url: String,
    key: KeyPair,
}

impl Release {
    /// Packs a release of version 9.9.9 and serves it.
    fn new() -> Self {
        let sandbox = Sandbox::new();
        let [directory, manual, binary] =
            ["release", "manual", "program"].map(|name| sandbox.path().join(name));
        write_script(&binary, "echo raptor 9.9.9");
        fs::create_dir(&manual).unwrap();
        for name in ["raptor.1", "raptor.bash", "_raptor", "raptor.fish"] {
            fs::write(manual.join(name), name).unwrap();
        }
        let packaging = source::root().join("packaging");
        sandbox
            .program(packaging.join("archive.sh"))
            .args([&binary, Path::new(std::env::consts::ARCH), Path::new("9.9.9")])
            .args([&manual, &directory])
            .success();
        let url = format!("http://127.0.0.1:{}", Service::files(directory.clone()).port);
        let key = KeyPair::create(sandbox.path(), "key");
        let release = Self { sandbox, directory, url, key };
        release.index("9.9.9", &release.key).success();
        release
    }

    /// Writes `install.sh` and the list of checksums, signed with `key`.
    fn index(&self, version: &str, key: &KeyPair) -> Invocation {
        let index = self.sandbox.program(source::root().join("packaging/index.sh"));
        let index = index.arg(&self.directory).args([self.url.as_str(), version]);
        index.env("RAPTOR_SIGNING_KEY_FILE", &key.secret).env("RAPTOR_RELEASE_KEY", &key.public)
    }

    /// Runs the released `install.sh` as a user who is not root, and who can download only with
    /// `downloader`.
    fn install(&self, downloader: &str) -> Invocation {
        let tools = self.sandbox.path().join(downloader);
        if !tools.exists() {
            fs::create_dir(&tools).unwrap();
            for name in TOOLS.into_iter().chain([downloader]) {
                symlink(find_in_path(name), tools.join(name)).unwrap();
            }
            write_script(&tools.join("id"), "echo 1000");
        }
        self.sandbox.program("/bin/sh").arg(self.directory.join("install.sh")).env("PATH", tools)
    }

    /// Returns the path at which the binary is installed.
    fn installed(&self) -> PathBuf {
        self.sandbox.path().join("home/.local/bin/raptor")
    }

    /// Returns the files in the user's home directory and in the temporary directory.
    fn files(&self) -> BTreeSet<PathBuf> {
        ["home", "tmp"]
            .iter()
            .flat_map(|name| walkdir::WalkDir::new(self.sandbox.path().join(name)))
            .map(|entry| entry.unwrap().into_path())
            .filter(|path| !path.is_dir())
            .collect()
    }
}

fn write_script(path: &Path, command: &str) {
    fs::write(path, format!("#!/bin/sh\n{command}\n")).unwrap();
    fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
}

/// Looks up a command in `PATH`.
fn find_in_path(name: &str) -> PathBuf {
    let path = std::env::var_os("PATH").unwrap();
    let mut candidates = std::env::split_paths(&path).map(|directory| directory.join(name));
    candidates
        .find(|candidate| candidate.is_file())
        .unwrap_or_else(|| panic!("{name} is not installed"))
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn installer_installs_and_removes_the_released_binary() {
    let release = Release::new();
    for downloader in ["curl", "wget"] {
        let binary = release.installed();
        let expected = format!("installed raptor 9.9.9 as {}\n", binary.display());
        release.install(downloader).success().stdout_contains(&expected);
        assert_eq!(release.files(), BTreeSet::from([binary.clone()]), "{downloader}");
        release.sandbox.program(&binary).success().stdout_is("raptor 9.9.9\n");
        release.install(downloader).arg("--uninstall").success().stdout_contains("removed ");
        assert_eq!(release.files(), BTreeSet::new(), "{downloader}");
    }
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn installer_rejects_a_binary_with_the_wrong_checksum() {
    let release = Release::new();
    let archive = format!("raptor-{}-linux.tar.gz", std::env::consts::ARCH);
    let mut content = fs::read(release.directory.join(&archive)).unwrap();
    content.push(0);
    fs::write(release.directory.join(&archive), content).unwrap();
    let expected = format!("error: {archive} has the wrong SHA-256");
    release.install("curl").run().status(1).stderr_contains(&expected);
    fs::remove_file(release.directory.join(&archive)).unwrap();
    release.install("curl").run().status(1).stderr_contains("error: cannot download http://");
    assert_eq!(release.files(), BTreeSet::new());
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn installer_checks_the_signature_where_it_can_and_says_so_where_it_cannot() {
    let release = Release::new();
    let script = release.directory.join("install.sh");
    let other = KeyPair::create(release.sandbox.path(), "other");
    let genuine = fs::read(&script).unwrap();
    let mixed = release.index("9.9.9", &other).env("RAPTOR_RELEASE_KEY", &release.key.public);
    mixed.run().status(1).stderr_contains("does not belong to the signing key");
    for (version, key, why) in [
        ("9.9.9", &other, "is not signed with the release's key"),
        ("9.9.8", &release.key, "has raptor 9.9.8 instead of 9.9.9"),
    ] {
        release.index(version, key).success();
        fs::write(&script, &genuine).unwrap();
        release.install("curl").run().status(1).stderr_contains(why);
    }
    fs::remove_file(release.directory.join("SHA256SUMS.sig")).unwrap();
    release.install("curl").run().status(1).stderr_contains("SHA256SUMS.sig");
    assert_eq!(release.files(), BTreeSet::new());
    fs::remove_file(release.sandbox.path().join("curl/ssh-keygen")).unwrap();
    release.install("curl").success().stderr_contains("warning: the signature is not checked");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn installer_on_a_mac_downloads_the_binary_for_a_linux_machine() {
    let release = Release::new();
    let install = || release.install("curl").current_dir(release.sandbox.path());
    install().arg("--help").success();
    let tools = release.sandbox.path().join("curl");
    for name in ["uname", "sha256sum"] {
        fs::remove_file(tools.join(name)).unwrap();
    }
    write_script(&tools.join("uname"), "case $1 in -s) echo Darwin ;; -m) echo arm64 ;; esac");
    write_script(&tools.join("shasum"), &format!("exec {}", find_in_path("sha256sum").display()));
    install().run().status(1).stderr_contains("/raptor-aarch64-macos.tar.gz");
    install().args(["--arch", "armv6l"]).run().status(1).stderr_contains("needs ARMv7");
    let saved = format!("./raptor-{}", std::env::consts::ARCH);
    let run = install().args(["--arch", std::env::consts::ARCH]).success();
    run.stdout_contains("the signature of raptor 9.9.9 is correct").stdout_contains(&saved);
    assert!(release.sandbox.path().join(saved).is_file() && !release.installed().exists());
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn installer_does_not_change_the_binary_of_an_agent() {
    let release = Release::new();
    let binary = release.installed();
    fs::create_dir_all(binary.parent().unwrap()).unwrap();
    symlink("/usr/local/lib/raptor/current/raptor", &binary).unwrap();
    for arguments in [[].as_slice(), &["--uninstall"]] {
        let run = release.install("curl").args(arguments).run();
        run.status(1).stderr_contains("is a link, which this script does not change");
        assert!(binary.is_symlink(), "{arguments:?}");
    }
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn debian_package_installs_and_removes() {
    let release = Release::new();
    let root = release.sandbox.path().join("root");
    fs::create_dir_all(root.join("var/lib/dpkg/info")).unwrap();
    fs::create_dir(root.join("var/lib/dpkg/updates")).unwrap();
    fs::write(root.join("var/lib/dpkg/status"), "").unwrap();
    let dpkg = || {
        let options = ["--force-not-root", "--force-bad-path", "--log=/dev/null"];
        release.sandbox.program("dpkg").arg(format!("--root={}", root.display())).args(options)
    };
    let is_package = |path: &PathBuf| path.extension().is_some_and(|extension| extension == "deb");
    let files = fs::read_dir(&release.directory).unwrap().map(|entry| entry.unwrap().path());
    let packages: Vec<PathBuf> = files.filter(is_package).collect();
    dpkg().arg("--install").args(&packages).success();
    let binary = root.join("usr/bin/raptor");
    release.sandbox.program(&binary).success().stdout_is("raptor 9.9.9\n");
    assert!(root.join("usr/share/man/man1/raptor.1.gz").exists());
    dpkg().args(["--purge", "raptor"]).success();
    assert!(!binary.exists());
}
