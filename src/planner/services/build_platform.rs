//! Chooses the CPU architecture for which `build:` builds an image. Its tasks run only on
//! compatible members.

use std::collections::BTreeMap;

use raptor_model::ServiceSpec;

use crate::services::plan::is_architecture_compatible;
use crate::services::survey::MemberInventory;

/// The platform to build an image for, as returned by [`choose`].
#[derive(Debug, Default, PartialEq, Eq)]
pub struct BuildPlatform {
    /// The value for `docker build --platform`, or `None` if the flag is not needed.
    pub platform: Option<String>,
    /// A message that names the members which cannot run the image natively, if there are any.
    pub warning: Option<String>,
}

/// Chooses the architecture for which to build the image of `service`.
///
/// `builder` is the architecture of the engine that builds, as Docker names it. `running` is the
/// service in the running revision. An explicit `platform` in the Compose file always wins. Next
/// comes the architecture of `running`, because its data is on such a member. Then comes `builder`,
/// which needs no emulator, and finally the architecture that most members have.
pub fn choose(
    service: &ServiceSpec,
    running: Option<&ServiceSpec>,
    builder: &str,
    members: &[MemberInventory],
) -> BuildPlatform {
    let mut members_by_architecture: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for member in members {
        let Some(inventory) = &member.inventory else { continue };
        let Some(architecture) = inventory.docker_architecture.as_deref() else { continue };
        if service.placement.allows(&member.attributes(), architecture) {
            members_by_architecture.entry(architecture).or_default().push(member.name.as_str());
        }
    }

    let mut options = service.engine_options.iter();
    if let Some(named) = options.find_map(|option| option.strip_prefix("--platform=")) {
        let architecture = named.split('/').nth(1).unwrap_or(named);
        let warning = incompatible_members(&members_by_architecture, architecture).map(|members| {
            format!(
                "`platform: {named}` needs an emulator on {members}; without `platform`, the service runs \
                 only on members with a matching architecture"
            )
        });
        return BuildPlatform { platform: Some(named.to_owned()), warning };
    }

    let mut candidates: Vec<&str> = members_by_architecture.keys().copied().collect();
    // A member that responds too slowly must not change the architecture.
    let is_unsure = members.iter().any(|member| member.is_alive && member.inventory.is_none());
    if is_unsure && let Some(running) = running {
        candidates.extend(running.placement.architectures.iter().map(String::as_str));
    }

    let best = candidates.into_iter().max_by_key(|architecture| {
        let is_running =
            running.is_some_and(|running| running.placement.architectures.contains(*architecture));
        let member_count = members_by_architecture.get(architecture).map(Vec::len);
        (is_running, *architecture == builder, member_count)
    });
    let Some(best) = best else { return BuildPlatform::default() };

    let warning = incompatible_members(&members_by_architecture, best).map(|members| {
        format!(
            "it is built for {best}, so it will not run on {members}; use the placement constraint \
             `node.platform.arch == NAME` to choose the architecture"
        )
    });
    let platform = if best == builder { None } else { Some(format!("linux/{best}")) };
    BuildPlatform { platform, warning }
}

/// Lists the members that cannot run an image, such as `m1, m3 (arm64)`. Returns `None` if all
/// members can.
fn incompatible_members(
    members_by_architecture: &BTreeMap<&str, Vec<&str>>,
    image_architecture: &str,
) -> Option<String> {
    let mut groups = Vec::new();
    for (architecture, names) in members_by_architecture {
        if !is_architecture_compatible(architecture, image_architecture) {
            groups.push(format!("{} ({architecture})", names.join(", ")));
        }
    }
    if groups.is_empty() { None } else { Some(groups.join(", ")) }
}

#[cfg(test)]
mod tests {
    use raptor_model::Role;
    use raptor_model::identity::testing::key;

    use super::*;
    use crate::services::survey::Inventory;

    /// Creates one member for each architecture. An empty string stands for a member without
    /// Docker.
    fn members(architectures: &[&str]) -> Vec<MemberInventory> {
        let member = |(number, architecture): (u8, &&str)| MemberInventory {
            role: Role::Full,
            node: key(number.into()).node_id(),
            name: format!("m{number}").parse().unwrap(),
            labels: raptor_model::Labels::new(),
            is_alive: true,
            inventory: Some(Inventory {
                docker_architecture: Some((*architecture).to_owned())
                    .filter(|name| !name.is_empty()),
                ..Inventory::default()
            }),
        };
        (1..).zip(architectures).map(member).collect()
    }

    #[test]
    fn image_is_built_for_the_members_and_those_left_out_are_named() {
        for (own, cluster, platform, left_out) in [
            ("arm64", &["amd64", "amd64"][..], Some("linux/amd64"), None),
            ("amd64", &["amd64"], None, None),
            ("arm64", &[], None, None),
            ("amd64", &["", "arm64"], Some("linux/arm64"), None),
            ("amd64", &["arm64", "amd64", "arm64"], None, Some("on m1, m3 (arm64);")),
            ("arm64", &["arm", "amd64", "amd64"], Some("linux/amd64"), Some("on m1 (arm);")),
            ("amd64", &["arm", "arm", "arm64"], Some("linux/arm"), None),
        ] {
            let chosen = choose(&ServiceSpec::default(), None, own, &members(cluster));
            assert_eq!(chosen.platform.as_deref(), platform, "{own} for {cluster:?}");
            assert_eq!(chosen.warning.is_some(), left_out.is_some(), "{chosen:?}");
            assert!(chosen.warning.unwrap_or_default().contains(left_out.unwrap_or_default()));
        }
    }

    #[test]
    fn file_and_running_revision_come_before_the_local_architecture() {
        let cluster = members(&["amd64", "amd64", "arm64"]);
        let arm = Some("linux/arm64".to_owned());
        let [mut placed, mut last, mut named] = [(); 3].map(|()| ServiceSpec::default());
        placed.placement.members = ["m3".to_owned()].into();
        let expected = BuildPlatform { platform: arm.clone(), warning: None };
        assert_eq!(choose(&placed, None, "amd64", &cluster), expected);

        last.placement.architectures = ["arm64".to_owned()].into();
        assert_eq!(choose(&ServiceSpec::default(), Some(&last), "amd64", &cluster).platform, arm);
        let mut slow = cluster.clone();
        slow[2].inventory = None;
        assert_eq!(choose(&ServiceSpec::default(), Some(&last), "amd64", &slow).platform, arm);

        named.engine_options = vec!["--platform=linux/arm64".to_owned()];
        let chosen = choose(&named, None, "amd64", &cluster);
        assert_eq!(chosen.platform, arm);
        assert!(chosen.warning.unwrap().contains("emulator on m1, m2 (amd64)"));
    }
}
