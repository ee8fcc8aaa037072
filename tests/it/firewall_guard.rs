//! Tests which rules the firewall module rolls back to when runs overlap, or when a reboot
//! interrupts a run. `nft` is a stub here. `e2e/hosts/modules.rs` uses the real `nft`.

use std::fs;

use raptor_sys::testing::write_script;

use crate::source;
use crate::support::process::Process;
use crate::support::sandbox::{CONVERGENCE_LIMIT, Sandbox};
use crate::support::wait::wait_until;

/// Replaces `sleep` in the rollback guard. It records the process ids of the guard and of itself.
const SLEEP: &str =
    "#!/bin/sh\necho $PPID $$ >\"$RAPTOR_STATE/guard-$RULES\"\nexec /bin/sleep 600\n";

struct Host(Sandbox);

struct Guard {
    shell: Process,
    timer: Process,
}

impl Host {
    fn new(shell: &str) -> Self {
        let sandbox = Sandbox::new();
        let scripts = [("nft", "#!/bin/sh\n"), ("sleep", SLEEP), ("rules.sh", "echo $RULES\n")];
        for (name, text) in scripts {
            write_script(&sandbox.path().join(name), text);
        }
        std::os::unix::fs::symlink(shell, sandbox.path().join("sh")).unwrap();
        Self(sandbox)
    }

    fn apply(&self, rules: &str) -> Guard {
        let directory = self.0.path();
        let script = source::root().join("provisioning/firewall/rules.apply.sh");
        let mut run = self.0.program(directory.join("sh")).arg(script).env("RULES", rules);
        for name in ["RAPTOR_ROOT", "RAPTOR_STATE", "RAPTOR_MODULE"] {
            run = run.env(name, directory);
        }
        let path = format!("{}:/usr/bin:/bin", directory.display());
        run.env("PATH", path).env("rollback_s", "60").success();
        wait_until(CONVERGENCE_LIMIT, "the guard", || {
            let ids =
                fs::read_to_string(directory.join(format!("guard-{rules}"))).unwrap_or_default();
            let (shell, timer) = ids.trim().split_once(' ').ok_or("it does not wait yet")?;
            let find = |id: &str| Process::find(id.parse().unwrap()).ok_or("it is not there");
            Ok::<_, &str>(Guard { shell: find(shell)?, timer: find(timer)? })
        })
    }

    fn confirm(&self) {
        fs::remove_file(self.0.path().join("unconfirmed.firewall")).unwrap();
    }

    fn rules(&self) -> String {
        fs::read_to_string(self.0.path().join("etc/nftables.d/raptor.nft")).unwrap()
    }
}

impl Guard {
    fn expire(self) {
        self.timer.kill();
        wait_until(CONVERGENCE_LIMIT, "the end of the guard", || {
            if self.shell.is_running() { Err("it runs") } else { Ok(()) }
        });
    }
}

#[test]
fn only_the_last_guard_returns_to_the_last_rules_that_let_us_in() {
    for shell in ["/bin/sh", "/bin/bash"] {
        let host = Host::new(shell);
        let first = host.apply("a");
        host.confirm();
        let second = host.apply("b");
        first.expire();
        assert_eq!(host.rules(), "b\n", "{shell}");
        let third = host.apply("c");
        second.expire();
        assert_eq!(host.rules(), "c\n", "{shell}");
        third.expire();
        assert_eq!(host.rules(), "a\n", "{shell}");

        // The rules survive a reboot. The next run connects through them, so it rolls back to them.
        host.apply("d").shell.kill();
        host.apply("e").expire();
        assert_eq!(host.rules(), "d\n", "{shell}");
    }
}
