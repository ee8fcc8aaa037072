//! Tells whether a host with a member's key is that member or a copy of its disk.

use data_encoding::HEXLOWER;
use raptor_api::ApiClient;
use raptor_model::NodeId;
use raptor_sys::clock;

use crate::ssh::{Command, Host, InstallPaths};

/// Returns true if the member `node` runs on `host`. It creates a folder on the host and asks the member
/// whether it sees it. `None` if the member does not answer.
pub(super) async fn is_here(
    host: &dyn Host,
    needs_sudo: bool,
    client: &ApiClient,
    node: NodeId,
) -> Option<bool> {
    let random = clock::random::<8>().ok()?;
    let mark = format!("{}/here-{}", InstallPaths::default().home(), HEXLOWER.encode(&random));
    let run = async |program: &str| {
        let mut command = Command::new([program, mark.as_str()]);
        command.sudo = needs_sudo;
        host.run(command).await.is_ok_and(|output| output.status == 0)
    };
    if !run("mkdir").await {
        return None;
    }
    let look = ["test", "-d", mark.as_str()].map(str::to_owned).to_vec();
    let seen = client.run(node, look).await;
    run("rmdir").await;
    match seen {
        Ok(Some(0)) => Some(true),
        Ok(Some(1)) => Some(false),
        _ => None,
    }
}
