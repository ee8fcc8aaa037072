//! Uninstalls raptor from a machine. What its modules installed stays. Pure.

use raptor_sys::docker::HOME_LABEL;

use crate::provision::service::{all_service_files, remove_all_services};
use crate::ssh::InstallPaths;
use crate::ssh::quote::quote;

/// Prefix of the lines in the output of [`uninstall_script`] that name what could not be removed.
const LEFT: &str = "@raptor left ";

/// What provisioning and the agent create in the home.
const OF_THE_HOME: [&str; 5] = ["agent", "gateway", "services", "steps", "provision.lock"];

/// A file of the module `headless`, which every machine gets by default.
const JOURNAL_LIMIT: &str = "/etc/systemd/journald.conf.d/raptor.conf";

/// Files of the agent's own SSH logins. They are removed if no person uses the home.
const OF_THE_AGENT: [&str; 2] = ["known_hosts", "known_hosts.lock"];

/// All paths that raptor may create on a machine, except the command, which is only ours if it links to our
/// program.
pub fn traces(layout: &InstallPaths) -> Vec<String> {
    let mut traces = all_service_files(layout);
    let library = format!("{}/", layout.library());
    traces.retain(|path| !path.starts_with(&library));
    traces.extend([layout.library(), log_folder(layout), layout.path(JOURNAL_LIMIT)]);
    traces.extend(OF_THE_HOME.map(|name| format!("{}/{name}", layout.home())));
    traces
}

/// Shell text that stops the agent and removes [`traces`], the command if it is ours, and the home if it is
/// then empty. It continues after errors. [`left`] reads its output.
pub fn uninstall_script(layout: &InstallPaths) -> String {
    let home = quote(&layout.home());
    let all: Vec<String> = traces(layout).iter().map(|path| quote(path)).collect();
    // Looking for Vagrant's machines creates this folder. Without machines it holds only a cache.
    let vagrant = quote(&format!("{}/vagrant", layout.home()));
    let known = OF_THE_AGENT.map(|name| format!("{home}/{name}"));
    format!(
        "set -u\n\
         PATH=$PATH:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin\n\
         cd /\n\
         {{\n\
         {services}\
         {program} --home {home} agent protect --end\n\
         containers=$(timeout 20 docker ps --all --quiet --filter {label})\n\
         if [ -n \"$containers\" ]; then\n\
         timeout 60 docker stop $containers\n\
         timeout 60 docker rm --force --volumes $containers\n\
         fi\n\
         case $(readlink {command}) in {library}/*) rm -f {command} ;; esac\n\
         [ -e {home}/contexts.json ] || rm -f {known}\n\
         rm -rf {all}\n\
         [ \"$(ls -A {vagrant})\" != .vagrant-home ] || rm -rf {vagrant}\n\
         rmdir {home} {journal}\n\
         }} >/dev/null 2>&1 </dev/null\n\
         case $(readlink {command} 2>/dev/null) in {library}/*) printf '{LEFT}%s\\n' {command} ;; esac\n\
         for path in {all}; do\n\
         if [ -e \"$path\" ] || [ -L \"$path\" ]; then printf '{LEFT}%s\\n' \"$path\"; fi\n\
         done\n\
         echo '@raptor end'\n",
        services = remove_all_services(layout),
        program = quote(&layout.program()),
        label = quote(&format!("label={HOME_LABEL}={}", layout.home())),
        command = quote(&layout.command()),
        library = quote(&layout.library()),
        known = known.join(" "),
        journal = quote(&layout.path("/etc/systemd/journald.conf.d")),
        all = all.join(" "),
    )
}

/// What [`uninstall_script`] could not remove. `None` if its output is incomplete.
pub fn left(answer: &[u8]) -> Option<Vec<String>> {
    let text = String::from_utf8_lossy(answer);
    let is_whole = text.lines().any(|line| line == "@raptor end");
    let left = text.lines().filter_map(|line| line.strip_prefix(LEFT)).map(str::to_owned);
    is_whole.then(|| left.collect())
}

fn log_folder(layout: &InstallPaths) -> String {
    let log = layout.log();
    log.rsplit_once('/').map_or(log.clone(), |(folder, _)| folder.to_owned())
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;
    use std::path::Path;
    use std::process::Command;

    use super::*;

    fn write(path: impl AsRef<Path>) {
        fs::create_dir_all(path.as_ref().parent().unwrap()).unwrap();
        fs::write(path, "").unwrap();
    }

    fn run(layout: &InstallPaths) -> Vec<String> {
        let output = Command::new("sh").arg("-c").arg(uninstall_script(layout)).output().unwrap();
        left(&output.stdout).unwrap()
    }

    fn files(root: &Path) -> Vec<String> {
        let output = Command::new("find").arg(root).args(["!", "-type", "d"]).output().unwrap();
        String::from_utf8(output.stdout).unwrap().lines().map(str::to_owned).collect()
    }

    fn installed(root: &Path) -> InstallPaths {
        let layout = InstallPaths::below(root.display().to_string());
        for path in traces(&layout) {
            write(if path.contains(".lock") || path.contains("/etc/") {
                path
            } else {
                format!("{path}/some/file")
            });
        }
        write(format!("{}/boot", layout.library()));
        write(format!("{}/known_hosts.lock", layout.home()));
        fs::create_dir_all(root.join("usr/local/bin")).unwrap();
        symlink(layout.program(), layout.command()).unwrap();
        layout
    }

    #[test]
    fn uninstall_removes_all_files_of_raptor() {
        let root = tempfile::tempdir().unwrap();
        let layout = installed(root.path());
        write(root.path().join("etc/cron.d/mine"));
        write(format!("{}/vagrant/.vagrant-home/boxes/debian", layout.home()));
        assert_eq!(run(&layout), Vec::<String>::new());
        assert_eq!(files(root.path()), [root.path().join("etc/cron.d/mine").display().to_string()]);
        assert!(!Path::new(&layout.home()).exists());
        assert_eq!(run(&layout), Vec::<String>::new(), "again");
    }

    #[test]
    fn uninstall_keeps_files_of_the_user() {
        let root = tempfile::tempdir().unwrap();
        let layout = installed(root.path());
        fs::remove_file(layout.command()).unwrap();
        write(layout.command());
        for name in ["contexts.json", "known_hosts", "recovery/a.key"] {
            write(format!("{}/{name}", layout.home()));
        }
        assert_eq!(run(&layout), Vec::<String>::new());
        assert!(Path::new(&layout.command()).exists());
        for name in ["contexts.json", "known_hosts", "recovery/a.key"] {
            assert!(Path::new(&layout.home()).join(name).exists(), "{name}");
        }
    }

    #[test]
    fn uninstall_reports_files_that_could_not_be_removed() {
        let answer = b"hello\n@raptor left /usr/local/lib/raptor\n@raptor end\n";
        assert_eq!(left(answer).unwrap(), ["/usr/local/lib/raptor"]);
        assert_eq!(left(b"@raptor left /a\n"), None);
    }
}
