//! Plans the first copies that follow a deploy: their size, their destination, and whether they need
//! consent or lack space.

use std::collections::{BTreeMap, BTreeSet};

use raptor_model::display::format_bytes;
use raptor_model::snapshot::AUTO_COPY_SIZE_MAX;
use raptor_model::{AppRecord, AppSpec, NodeId};
use raptor_planner::services::deploy::running_spec;
use raptor_planner::services::failover::configured_failover_ms;
use raptor_planner::services::plan::PlannedCopy;
use raptor_planner::services::replication::{
    Exclusion, copy_exclusions_by_name, is_copied_at_any_size,
};
use raptor_planner::services::survey::{DataPlan, DataSize, Inventory, MemberInventory};

use crate::confirm::{Consent, Risk};
use crate::error::CommandError;

/// What a deploy changes about the copies of an app's data.
#[derive(Debug, Default)]
pub(super) struct FirstCopies {
    /// The lines of the printed plan.
    pub(super) lines: Vec<String>,
    pub(super) warnings: Vec<String>,
    /// The first copies that begin only with the user's consent, by the name of their volume.
    pub(super) offers: BTreeMap<String, Risk>,
}

/// The revisions before and after a deploy.
pub(super) struct CopyChange<'a> {
    before: &'a AppRecord,
    /// The record with the entries that the deploy adds about its data.
    after: AppRecord,
    spec: &'a AppSpec,
}

impl<'a> CopyChange<'a> {
    pub(super) fn new(before: &'a AppRecord, spec: &'a AppSpec, data: &DataPlan) -> Self {
        let mut after = before.clone();
        data.add_to(&mut after);
        Self { before, after, spec }
    }

    /// Returns the data that is new or whose replication changes, each with the reason why it is not
    /// copied.
    fn changed(&self) -> BTreeMap<String, Option<Exclusion>> {
        let running = running_spec(self.before);
        let before = running.map_or_default(|spec| copy_exclusions_by_name(self.before, spec));
        let mut after = copy_exclusions_by_name(&self.after, self.spec);
        after.retain(|name, reason| {
            before.get(name) != Some(reason) || *reason == Some(Exclusion::NeedsConsent)
        });
        after
    }

    fn begins_failover(&self) -> bool {
        configured_failover_ms(self.spec).is_some()
            && running_spec(self.before).and_then(configured_failover_ms).is_none()
    }

    /// Returns whether [`Self::plan`] needs to know the future standbys.
    pub(super) fn needs_standbys(&self) -> bool {
        self.begins_failover() || self.changed().values().any(Option::is_none)
    }

    /// Describes the first copies. `planned` are the future standbys, and `members` have the sizes.
    ///
    /// # Errors
    ///
    /// Fails if the deploy turns failover on, and no standby has space for the unpacked data.
    pub(super) fn plan(
        &self,
        planned: &[PlannedCopy],
        members: &[MemberInventory],
    ) -> Result<FirstCopies, CommandError> {
        let survey = Survey(members);
        let mut copies = FirstCopies::default();
        for (name, reason) in self.changed() {
            match (reason, planned.iter().find(|copy| copy.volume == name)) {
                (Some(reason), _) => {
                    copies.lines.push(format!("{name} is not copied to another member ({reason})"));
                    if reason == Exclusion::NeedsConsent {
                        let action = format!("copy and back up {name} from now on");
                        copies.offers.insert(name, Risk::new(Consent::FirstCopy, action));
                    }
                }
                (None, Some(copy)) => self.describe(copy, &survey, &mut copies),
                (None, None) => copies.lines.push(format!("{name} is copied")),
            }
        }

        if self.begins_failover() {
            check_space_for_failover(planned, &survey)?;
        }
        Ok(copies)
    }

    fn describe(&self, copy: &PlannedCopy, survey: &Survey<'_>, copies: &mut FirstCopies) {
        let name = &copy.volume;
        let size = survey.size(copy).filter(|size| size.bytes > 0);
        let destination = if copy.standbys.is_empty() {
            "only on its own host".to_owned()
        } else {
            let names: Vec<&str> = copy.standbys.iter().map(|node| survey.name(*node)).collect();
            format!("from {} to {}", survey.name(copy.owner), names.join(", "))
        };
        let amount = size.map_or_default(|size| format!(", starting with {size}"));
        copies.lines.push(format!("{name} is copied {destination}{amount}"));

        let Some(size) = size else { return };
        if size.bytes > AUTO_COPY_SIZE_MAX && !is_copied_at_any_size(&self.after, self.spec, name) {
            let action = format!("copy {name} ({size}) {destination}");
            copies.offers.insert(name.clone(), Risk::new(Consent::FirstCopy, action));
        }
        for standby in &copy.standbys {
            let space = survey.inventory(*standby).and_then(|inventory| inventory.snapshot_space);
            if let Some(space) = space.filter(|space| *space < size.bytes) {
                copies.warnings.push(format!(
                    "{name} has {size}, and {} has only {} for snapshots",
                    survey.name(*standby),
                    format_bytes(space)
                ));
            }
        }
    }
}

fn check_space_for_failover(
    planned: &[PlannedCopy],
    survey: &Survey<'_>,
) -> Result<(), CommandError> {
    let owners: BTreeSet<NodeId> = planned.iter().map(|copy| copy.owner).collect();
    for owner in owners {
        let copies: Vec<&PlannedCopy> = planned.iter().filter(|copy| copy.owner == owner).collect();
        let needed: u64 = copies.iter().filter_map(|copy| Some(survey.size(copy)?.bytes)).sum();

        // A standby that has not responded may have enough.
        let space = |node: &NodeId| survey.inventory(*node)?.volume_space;
        let standbys = copies.iter().flat_map(|copy| &copy.standbys);
        if let Some(standby) = standbys.max_by_key(|node| space(node).unwrap_or(u64::MAX))
            && let Some(space) = space(standby).filter(|space| *space < needed)
        {
            let name = survey.name(*standby);
            return Err(CommandError::user(format!(
                "`failover` needs {} on the standby {name} for an unpacked copy of the data, but only {} \
                 are free",
                format_bytes(needed),
                format_bytes(space)
            ))
            .with_hint(format!("free up space on {name}, or write `failover: manual`")));
        }
    }
    Ok(())
}

struct Survey<'a>(&'a [MemberInventory]);

impl Survey<'_> {
    fn member(&self, node: NodeId) -> Option<&MemberInventory> {
        self.0.iter().find(|member| member.node == node)
    }

    fn name(&self, node: NodeId) -> &str {
        self.member(node).map_or("a member", |member| member.name.as_str())
    }

    fn inventory(&self, node: NodeId) -> Option<&Inventory> {
        self.member(node)?.inventory.as_ref()
    }

    fn size(&self, copy: &PlannedCopy) -> Option<DataSize> {
        self.inventory(copy.owner)?.sizes.get(&copy.volume).copied()
    }
}

#[cfg(test)]
mod tests {
    use raptor_model::HostPathRecord;
    use raptor_model::identity::testing::key;
    use serde_json::{Value, json};

    use super::*;

    const GIB: u64 = 1 << 30;

    /// Plans a first deploy that finds `size` bytes in `/srv/photos`. The standby has `space` bytes.
    fn plan(size: u64, space: u64, policies: &Value) -> Result<FirstCopies, CommandError> {
        let mount = json!({"target": "/p", "source": {"type": "host_path", "path": "/srv/photos"}});
        let services = json!({"web": {"mounts": [mount]}});
        let spec = json!({"name": "shop", "services": services, "copy_policies": policies});
        let spec: AppSpec = serde_json::from_value(spec).unwrap();
        let covered = HostPathRecord { is_covered: true, ..HostPathRecord::default() };
        let host_paths = [("/srv/photos".to_owned(), covered)].into();

        let member = |number: u64, name: &str| {
            let inventory = json!({
                "sizes": {"/srv/photos": DataSize { bytes: size, is_lower_bound: false }},
                "snapshot_space": space, "volume_space": space,
            });
            let node = key(number).node_id();
            let member = json!({
                "node": node, "name": name, "labels": {}, "is_alive": true, "inventory": inventory,
            });
            serde_json::from_value::<MemberInventory>(member).unwrap()
        };
        let members = [member(1, "nas"), member(2, "vps")];
        let copy = PlannedCopy {
            volume: "/srv/photos".to_owned(),
            owner: members[0].node,
            standbys: [members[1].node].into(),
        };
        CopyChange::new(
            &AppRecord::default(),
            &spec,
            &DataPlan { host_paths, ..DataPlan::default() },
        )
        .plan(&[copy], &members)
    }

    #[test]
    fn first_copy_has_a_size_and_a_destination_and_needs_consent_only_if_it_is_large() {
        let small = plan(GIB, 100 * GIB, &json!({})).unwrap();
        assert_eq!(small.lines, ["/srv/photos is copied from nas to vps, starting with 1.0 GiB"]);
        assert!(small.offers.is_empty() && small.warnings.is_empty());

        let large = plan(20 * GIB, 100 * GIB, &json!({})).unwrap();
        assert_eq!(
            large.offers["/srv/photos"].action,
            "copy /srv/photos (20.0 GiB) from nas to vps"
        );
        let asked = plan(20 * GIB, 100 * GIB, &json!({"/srv/photos": {"copies": 1}})).unwrap();
        assert!(asked.offers.is_empty());
    }

    #[test]
    fn small_standby_is_a_warning_but_prevents_failover() {
        let warnings = plan(2 * GIB, GIB, &json!({})).unwrap().warnings;
        assert_eq!(warnings, ["/srv/photos has 2.0 GiB, and vps has only 1.0 GiB for snapshots"]);

        let failover = json!({"": {"failover_ms": 60_000}});
        let error = plan(2 * GIB, GIB, &failover).unwrap_err();
        assert!(error.to_string().contains("needs 2.0 GiB on the standby vps"), "{error}");
        assert!(plan(2 * GIB, 5 * GIB, &failover).is_ok());
    }
}
