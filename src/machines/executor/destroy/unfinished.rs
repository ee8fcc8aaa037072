//! What `destroy` says about machines on which raptor stays installed.

use anyhow::anyhow;
use raptor_api::ApiClient;
use raptor_model::{NodeId, Status};

use crate::executor::failure::WithHint;
use crate::executor::uninstall::UninstallError;

/// True if the member `node` has the latest document, in which the rules have ended.
pub(super) async fn is_told(client: &ApiClient, node: NodeId) -> bool {
    let Ok(members) = client.members().await else { return false };
    let member = members.iter().find(|member| member.id == node);
    member.is_none_or(|member| member.status == Status::Alive)
}

/// True if the member `node` has left the cluster by itself, as `raptor clean` on its machine does.
pub(super) async fn has_left(client: Option<&ApiClient>, node: Option<NodeId>) -> bool {
    let Some(client) = client else { return false };
    let members = client.members().await.unwrap_or_default();
    members.iter().any(|member| Some(member.id) == node && member.status == Status::Left)
}

/// The cluster stays until raptor is off all its machines, so that `destroy --all` can be repeated.
pub(super) fn still_member(name: &str, why: &str, is_last: bool) -> anyhow::Error {
    let again =
        "run `raptor destroy --all` again when it answers, or after `sudo raptor clean` there";
    let hint = if is_last {
        again.to_owned()
    } else {
        format!("{again}; if it is gone for good, `raptor evict {name}` first")
    };
    anyhow!(why.to_owned()).context("uninstall raptor").with_hint(hint)
}

/// The cluster goes on without the member.
pub(super) fn still_installed(why: &str) -> anyhow::Error {
    let hint = "it is evicted, but raptor is still installed: run `sudo raptor clean` there";
    anyhow!(why.to_owned()).context("uninstall raptor").with_hint(hint)
}

/// The member stays in the document, so that it learns of the end when it answers again.
pub(super) fn untold(name: &str, remains: &UninstallError) -> anyhow::Error {
    let why = match remains {
        UninstallError::Raptor(why) => why.as_str(),
        UninstallError::OtherMachine => "another machine answers at its address",
    };
    let why =
        format!("it does not answer ({why}); it may still follow the rules and create machines");
    anyhow!(why).context("tell it that the cluster ends").with_hint(format!(
        "run `raptor destroy --all` again when it answers, or `sudo raptor clean` there; if it is gone for \
         good, `raptor evict {name}` first"
    ))
}
