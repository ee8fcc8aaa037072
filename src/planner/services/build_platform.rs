//! Chooses the processor that `build:` builds for. An image has one, and its tasks run only where it fits.

use std::collections::BTreeMap;

use raptor_model::ServiceSpec;

use crate::services::plan::can_execute;
use crate::services::survey::MemberInventory;

#[derive(Debug, Default, PartialEq, Eq)]
pub struct BuildPlatform {
    /// The value of `docker build --platform`; none if the flag is not needed.
    pub platform: Option<String>,
    pub warning: Option<String>,
}

/// `own` is the architecture of the engine that builds, as Docker names it. `last` is the service in the
/// running revision. Its architecture is kept, because its data is on such a member. Otherwise `own` comes
/// first, as it needs no emulator, and then the one that most members have.
pub fn choose(
    service: &ServiceSpec,
    last: Option<&ServiceSpec>,
    own: &str,
    members: &[MemberInventory],
) -> BuildPlatform {
    let mut names: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for member @ MemberInventory { name, inventory, .. } in members {
        let architecture = inventory.as_ref().and_then(|it| it.docker_architecture.as_deref());
        let Some(architecture) = architecture else { continue };
        if service.placement.allows(&member.attributes(), architecture) {
            names.entry(architecture).or_default().push(name.as_str());
        }
    }
    let left_out = |image: &str| {
        let others = names.iter().filter(|(member, _)| !can_execute(member, image));
        let others = others.map(|(member, names)| format!("{} ({member})", names.join(", ")));
        Some(others.collect::<Vec<_>>().join(", ")).filter(|text| !text.is_empty())
    };
    let mut options = service.engine_options.iter();
    if let Some(named) = options.find_map(|option| option.strip_prefix("--platform=")) {
        let warning = left_out(named.split('/').nth(1).unwrap_or(named)).map(|members| {
            format!(
                "`platform: {named}` needs an emulator on {members}; without `platform`, it \
                 runs only where it fits"
            )
        });
        return BuildPlatform { platform: Some(named.to_owned()), warning };
    }
    let was_last = |it: &str| last.is_some_and(|last| last.placement.architectures.contains(it));
    // A member that answers too slowly must not change the processor.
    let is_unsure = members.iter().any(|member| member.is_alive && member.inventory.is_none());
    let kept =
        last.filter(|_| is_unsure).into_iter().flat_map(|last| &last.placement.architectures);
    let candidates = names.keys().copied().chain(kept.map(String::as_str));
    let best = candidates.max_by_key(|it| (was_last(it), *it == own, names.get(it).map(Vec::len)));
    let Some(best) = best else { return BuildPlatform::default() };
    let warning = left_out(best).map(|members| {
        format!(
            "it is built for {best}, so it will not run on {members}; the placement constraint \
             `node.platform.arch == NAME` chooses the processor"
        )
    });
    BuildPlatform { platform: (best != own).then(|| format!("linux/{best}")), warning }
}

#[cfg(test)]
mod tests {
    use raptor_model::Role;
    use raptor_model::identity::testing::key;

    use super::*;
    use crate::services::survey::Inventory;

    /// An empty architecture stands for a member without Docker.
    fn members(architectures: &[&str]) -> Vec<MemberInventory> {
        let member = |(number, architecture): (u8, &&str)| MemberInventory {
            role: Role::Full,
            node: key(number.into()).node_id(),
            name: format!("m{number}").parse().unwrap(),
            labels: raptor_model::Labels::new(),
            is_alive: true,
            inventory: Some(Inventory {
                docker_architecture: Some((*architecture).to_owned()).filter(|it| !it.is_empty()),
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
    fn file_and_running_revision_come_before_the_own_processor() {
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
