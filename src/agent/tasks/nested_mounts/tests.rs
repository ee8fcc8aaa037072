//! Tests of mount claims and pins, with real directories and links.

use std::fs;
use std::os::unix::fs::symlink;

use raptor_model::service::Runtime;
use raptor_runtime::RuntimeKind;
use raptor_sys::mount_table::MountTable;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::*;
use crate::tasks::nested_mounts::request::ClaimRequest;

/// A host with the directory `data/sub`, and a link `alias` to `data`.
struct Host {
    root: TempDir,
    /// The `local` member that runs the next task.
    member: &'static str,
    is_root: bool,
    table: MountTable,
}

impl Host {
    fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir_all(root.path().join("data/sub")).unwrap();
        symlink("data", root.path().join("alias")).unwrap();
        Self { root, member: "one", is_root: true, table: MountTable::default() }
    }

    fn home(&self) -> Home {
        Home::new(self.root.path().join("home/machines/lab").join(self.member))
    }

    /// Builds a mount from `PATH` or `PATH:ro`. The names `bound` and `layered` are volumes that
    /// lead to `data/sub`.
    fn mount(&self, text: &str) -> Value {
        let path = text.trim_end_matches(":ro");
        let source = match path {
            "bound" | "layered" => json!({"type": "volume", "name": path}),
            _ if path.starts_with('.') => {
                json!({"type": "project", "path": path, "is_written": true})
            }
            _ => json!({"type": "host_path", "path": self.root.path().join(path)}),
        };
        json!({"target": path, "source": source, "read_only": path != text})
    }

    /// Claims `mounts` for a task of `APP.SERVICE`. Returns the paths to pin, or why the task must
    /// not start. A service with the name `sandbox` uses a runtime plug-in.
    fn start(&self, service: &str, mounts: &[&str]) -> Result<Vec<String>, String> {
        let task = task_of(service);
        let mounts: Vec<Value> = mounts.iter().map(|text| self.mount(text)).collect();
        let device = self.root.path().join("data/sub");
        let mut spec = json!({"mounts": mounts});
        if task.service() == "sandbox" {
            spec["runtime"] = json!(Runtime::Process);
            spec["plugin"] = json!("jail");
        }
        let app = json!({
            "services": {task.service().as_str(): spec},
            "volumes": {
                "bound": {"driver_options": {"o": "bind", "device": device}},
                "layered": {"driver_options": {"o": format!("lowerdir=/usr:{}", device.display())}},
            },
        });

        let mut request =
            ClaimRequest::new(&self.home(), &task, &serde_json::from_value(app).unwrap()).unwrap();
        request.is_root = self.is_root;
        if let Some(conflict) =
            request.submit_blocking(&self.table).map_err(|error| error.to_string())?
        {
            return Err(conflict.to_string());
        }
        Ok(MountClaims::of(&self.home()).get(&task).unwrap().unwrap().pinned.into_keys().collect())
    }

    #[track_caller]
    fn assert_rejected(&self, service: &str, mounts: &[&str], reason: &str) {
        let error = self.start(service, mounts).unwrap_err();
        assert!(error.contains(reason), "{error}");
        self.stop(service);
    }

    fn stop(&self, service: &str) {
        MountClaims::of(&self.home()).remove(&task_of(service));
    }
}

fn task_of(service: &str) -> TaskId {
    format!("{service}.1.1").parse().unwrap()
}

#[test]
fn mount_below_a_directory_of_another_app_is_pinned_in_any_spelling() {
    for (outer, inner) in [("data", "data/sub"), ("alias", "data/sub"), ("data", "alias/sub")] {
        let host = Host::new();
        assert_eq!(host.start("files.writer", &[outer]), Ok(Vec::new()));
        assert_eq!(host.start("shop.reader", &[inner, "data:ro", "database"]).unwrap(), [inner]);
    }
}

#[test]
fn writer_starts_only_after_a_restart_has_pinned_the_earlier_mount() {
    for (writer, member, outer, inner) in [
        ("files.writer", "one", "alias", "data/sub"),
        ("files.writer", "two", "data", "alias/sub"),
        ("shop.writer", "one", "./data", "./data/sub"),
    ] {
        let mut host = Host::new();
        assert_eq!(host.start("shop.reader", &[inner]), Ok(Vec::new()));
        host.member = member;
        host.assert_rejected(writer, &[outer], "`raptor service restart shop/reader`");

        host.member = "one";
        host.stop("shop.reader");
        assert_eq!(host.start("shop.reader", &[inner]).unwrap(), [inner]);
        host.member = member;
        host.start(writer, &[outer]).unwrap();
    }
}

#[test]
fn mount_depends_on_the_directory_of_a_link_that_it_follows() {
    let host = Host::new();
    symlink("../elsewhere", host.root.path().join("data/link")).unwrap();

    host.start("shop.reader", &["data/link:ro"]).unwrap();

    host.assert_rejected("files.writer", &["data"], "/elsewhere instead");

    // The rejected writer has planted nothing, so the link stays trusted.
    host.stop("shop.reader");
    host.start("shop.reader", &["data/link:ro"]).unwrap();
}

#[test]
fn disk_below_a_read_only_mount_counts_as_written_on_an_old_engine() {
    let mut host = Host::new();
    host.start("files.browser", &["data:ro"]).unwrap();
    host.table =
        MountTable::parse(&format!("2 1 8:2 / {}/data/sub rw", host.root.path().display()));

    assert_eq!(
        host.start("shop.reader", &["data/other", "data/sub/films"]).unwrap(),
        ["data/sub/films"]
    );
}

#[test]
fn mount_that_cannot_be_pinned_never_runs_beside_its_writer() {
    for (is_root, inner, remedy) in [
        (false, "data/sub:ro", "runs as root"),
        (true, "bound:ro", "by its path"),
        (true, "layered:ro", "by its path"),
    ] {
        let host = Host { is_root, ..Host::new() };
        host.assert_rejected("shop.both", &["data", inner], remedy);

        host.start("files.writer", &["data"]).unwrap();
        host.assert_rejected("shop.reader", &[inner], remedy);

        host.stop("files.writer");
        assert_eq!(host.start("shop.reader", &[inner]), Ok(Vec::new()));
        host.assert_rejected("files.writer", &["data"], remedy);
    }
}

#[test]
fn sandbox_never_runs_beside_a_writer_above_its_mount() {
    for writer in ["files.writer", "files.sandbox"] {
        let host = Host::new();
        host.start(writer, &["data"]).unwrap();
        host.assert_rejected("shop.sandbox", &["data/sub"], "runtime plug-in");

        host.stop(writer);
        assert_eq!(host.start("shop.sandbox", &["data/sub:ro"]), Ok(Vec::new()));
        host.assert_rejected(writer, &["alias"], "runtime plug-in");
        host.start(writer, &["data:ro", "database"]).unwrap();
    }
}

#[test]
fn link_is_not_followed_after_its_writer_is_gone() {
    let mut host = Host::new();
    host.start("files.writer", &["data"]).unwrap();
    symlink("/", host.root.path().join("data/planted")).unwrap();
    fs::remove_dir_all(host.home().root()).unwrap();
    host.member = "two";

    host.assert_rejected("shop.reader", &["data/planted:ro"], "planted is a link");
    host.assert_rejected("shop.reader", &["data/planted/..:ro"], "without `..`");
    host.assert_rejected("shop.reader", &["volumes/db/_data/sub:ro"], "subpath");
}

#[test]
fn claim_of_a_vanished_task_is_removed_once_its_own_runtime_has_listed_its_tasks() {
    let host = Host::new();
    host.start("shop.reader", &["data/sub"]).unwrap();
    let claims = MountClaims::of(&host.home());

    claims.retain(RuntimeKind::Process, |_| false);
    claims.retain(RuntimeKind::Docker, |_| true);
    host.assert_rejected("files.writer", &["data"], "shop/reader");

    claims.retain(RuntimeKind::Docker, |_| false);
    host.start("files.writer", &["data"]).unwrap();
}
