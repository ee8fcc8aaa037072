//! Waits for cloud-init on a new machine. After the first login cloud-init may still be running, and an
//! update at first boot may have the package manager's lock.

use std::time::Duration;

use crate::ssh::{Host, HostError, Script};

/// Waits for cloud-init if it is installed. Its status 2 means "done, with warnings". The script then makes
/// all later uses of apt wait for the lock.
pub const SCRIPT: &str = r#"set -eu
if command -v cloud-init >/dev/null 2>&1; then
    status=0
    cloud-init status --wait >/dev/null 2>&1 || status=$?
    case $status in
        0 | 2) ;;
        *)
            cloud-init status --long >&2 || true
            echo "cloud-init failed with status $status" >&2
            exit 1
            ;;
    esac
fi
if [ -d /etc/apt/apt.conf.d ]; then
    printf 'DPkg::Lock::Timeout "300";\n' >/etc/apt/apt.conf.d/90raptor-lock
fi
"#;

/// Waits until a new machine is ready.
///
/// # Errors
/// When cloud-init fails or takes longer than `timeout`.
pub async fn wait_for_cloud_init(
    host: &dyn Host,
    needs_sudo: bool,
    timeout: Duration,
) -> Result<(), HostError> {
    let mut script = Script::new("waiting for cloud-init", SCRIPT);
    script.sudo = needs_sudo;
    script.timeout = timeout;
    host.script(script).await.map(|_| ())
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;
    use std::process::Command;

    use super::*;

    /// Runs the script with a cloud-init that ends with `status`.
    fn run(status: u8) -> (bool, String) {
        let folder = tempfile::tempdir().unwrap();
        let program = folder.path().join("cloud-init");
        fs::write(&program, format!("#!/bin/sh\necho \"$@\" >&2\nexit {status}\n")).unwrap();
        fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
        let only_ours = SCRIPT.replace("/etc/apt", "/nowhere");
        let path = format!("{}:/usr/bin:/bin", folder.path().display());
        let output =
            Command::new("/bin/sh").args(["-c", &only_ours]).env("PATH", path).output().unwrap();
        (output.status.success(), String::from_utf8_lossy(&output.stderr).into_owned())
    }

    #[test]
    fn cloud_init_warnings_are_accepted_and_failures_are_reported() {
        assert_eq!(run(0), (true, String::new()));
        assert_eq!(run(2), (true, String::new()));
        let (done, said) = run(1);
        assert!(!done && said.contains("status --long"), "{said}");
        assert!(said.contains("cloud-init failed with status 1"), "{said}");
    }
}
