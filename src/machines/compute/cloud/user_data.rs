//! Builds the user data that configures a cloud machine at its first boot: the authorized keys, the
//! host key, a marker file and the image's firewall. All further setup happens through SSH.
//!
//! The format is cloud-init's `#cloud-config`: YAML, of which JSON is a subset.

use raptor_model::{MachineSpec, SshKey};
use serde_json::json;
use zeroize::Zeroizing;

use crate::compute::ComputeCause;
use crate::config::schema::MeshConfig;

/// The path of the file on a cloud machine that records its request id and cluster.
const MARKER_FILE: &str = "/etc/raptor-machine.json";

const HOST_FIREWALL_SCRIPT: &str = include_str!("host_firewall.sh");

/// The maximum size of the user data, in bytes. EC2 has the strictest limit, 16 KiB before base64
/// encoding.
const SIZE_MAX: usize = 16 * 1024;

/// Returns the `#cloud-config` document for the machine that `spec` describes, with `key` as its
/// SSH host key. The firewall of a stock image is turned off, and that of another image is opened for
/// raptor's default ports.
pub(super) fn cloud_config(
    spec: &MachineSpec,
    key: &SshKey,
    is_stock_image: bool,
) -> Result<Zeroizing<String>, ComputeCause> {
    let what = "the list of authorized keys";
    if spec.authorized_keys.iter().any(|key| key.chars().any(char::is_control)) {
        return Err(ComputeCause::Request {
            what,
            why: "contains a key that is not a single line",
        });
    }
    let marker = json!({"version": 1, "request_id": spec.request_id, "cluster": spec.cluster});
    let mesh = MeshConfig::default();
    let image = if is_stock_image { "stock" } else { "custom" };
    let port = mesh.listen.port().to_string();
    let config = json!({
        "hostname": spec.name,
        // Root may also log in with these keys, and password logins are disabled.
        "disable_root": false,
        "ssh_pwauth": false,
        "ssh_authorized_keys": spec.authorized_keys,
        // Host keys from the image would be the same on every machine. The given key is the only
        // one, because no others are generated.
        "ssh_deletekeys": true,
        "ssh_keys": {
            "ed25519_private": key.secret_file.as_str(),
            "ed25519_public": format!("{} raptor", key.public_line()),
        },
        "write_files": [{
            "path": MARKER_FILE,
            "permissions": "0644",
            "content": format!("{marker}\n"),
        }],
        // This runs after the provider's own scripts, which may turn the firewall on.
        "runcmd": [["/bin/sh", "-c", HOST_FIREWALL_SCRIPT, "sh", image, port, mesh.interface.name]],
    });
    let text = Zeroizing::new(format!("#cloud-config\n{config:#}\n"));
    if text.len() > SIZE_MAX {
        return Err(ComputeCause::Request { what, why: "is too long for user data (16 KiB)" });
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use serde_json::Value;

    use super::*;
    use crate::compute::conformance::spec;

    const KEY: &str =
        "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA x";

    fn with_keys(keys: &[&str]) -> Result<Zeroizing<String>, ComputeCause> {
        let keys = keys.iter().map(|&key| key.to_owned()).collect();
        let spec = MachineSpec { authorized_keys: keys, ..spec("web-1", 1, 2) };
        cloud_config(&spec, &SshKey::from_seed(&Zeroizing::new([7; 32])), true)
    }

    #[test]
    fn user_data_contains_login_keys_host_key_and_request_id() {
        let text = with_keys(&[KEY, "ssh-rsa AAAA \"quoted\" : {yaml}"]).unwrap();
        let body = text.strip_prefix("#cloud-config\n").unwrap();
        let config: Value = serde_json::from_str(body).unwrap();
        assert_eq!(config["ssh_authorized_keys"][1], "ssh-rsa AAAA \"quoted\" : {yaml}");
        assert_eq!(config["hostname"], "web-1");
        let private = config["ssh_keys"]["ed25519_private"].as_str().unwrap();
        assert!(private.starts_with("-----BEGIN OPENSSH PRIVATE KEY-----\n"));
        let marker: Value =
            serde_json::from_str(config["write_files"][0]["content"].as_str().unwrap()).unwrap();
        assert_eq!(marker["request_id"], spec("web-1", 1, 2).request_id.to_string());
    }

    #[test]
    fn multi_line_or_too_many_login_keys_are_refused() {
        assert!(matches!(with_keys(&["a\nb"]), Err(ComputeCause::Request { .. })));
        let many = [KEY; 300];
        let error = with_keys(&many).unwrap_err().to_string();
        assert!(error.contains("too long for user data"), "{error}");
    }

    /// Runs the first-boot command where only fakes of `programs` exist, and returns their calls.
    fn firewall_calls(is_stock_image: bool, programs: &[&str]) -> String {
        let key = SshKey::from_seed(&Zeroizing::new([7; 32]));
        let text = cloud_config(&spec("web-1", 1, 2), &key, is_stock_image).unwrap();
        let config: Value = serde_json::from_str(text.split_once('\n').unwrap().1).unwrap();
        let command: Vec<String> = serde_json::from_value(config["runcmd"][0].clone()).unwrap();
        let directory = tempfile::tempdir().unwrap();
        for program in programs {
            let fake = format!("#!/bin/sh\necho {program} \"$@\"\n");
            raptor_sys::testing::write_script(&directory.path().join(program), &fake);
        }

        let mut shell = Command::new(&command[0]);
        let output = shell.args(&command[1..]).env("PATH", directory.path()).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    #[test]
    fn firewall_of_a_stock_image_is_turned_off_and_that_of_another_image_is_kept() {
        let firewalld = ["firewall-cmd", "systemctl"];
        assert_eq!(firewall_calls(true, &["systemctl"]), "");
        assert_eq!(firewall_calls(true, &["ufw"]), "ufw disable\n");
        assert_eq!(firewall_calls(true, &firewalld), "systemctl disable --now firewalld\n");
        assert_eq!(
            firewall_calls(false, &["ufw"]),
            "ufw allow 22,80,443/tcp\nufw allow 4863/udp\nufw allow in on raptor0\n"
        );
        let calls = firewall_calls(false, &firewalld);
        for part in ["--add-port=4863/udp", "--zone=trusted --add-interface=raptor0", "--reload"] {
            assert!(calls.contains(part) && !calls.contains("systemctl"), "{calls}");
        }
    }

    /// Validates the user data with cloud-init itself, which `./runtests.sh` installs.
    #[test]
    #[ignore = "needs cloud-init: run by ./runtests.sh"]
    fn cloud_init_accepts_the_user_data() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("user-data");
        std::fs::write(&file, with_keys(&[KEY]).unwrap().as_bytes()).unwrap();
        let judge = |file: &std::path::Path| {
            let mut schema = Command::new("cloud-init");
            let output = schema.args(["schema", "--config-file"]).arg(file).output();
            output.expect("cloud-init is not installed: ./runtests.sh installs it")
        };
        let output = judge(&file);
        assert!(output.status.success(), "{output:?}");
        std::fs::write(&file, "#cloud-config\n{\"ssh_genkeytypes\": []}\n").unwrap();
        assert!(!judge(&file).status.success(), "cloud-init accepts everything");
    }
}
