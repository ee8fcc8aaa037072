//! Collects the CPU, memory, disk and network usage of members and tasks for `raptor top`.

use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use raptor_api::metrics::count_to_sample_value;
use raptor_api::usage::{
    ClusterUsage, GetUsage, GetUsageHistory, ServiceHistory, UnreachableMember, UsageSeries,
    round_bytes,
};
use raptor_api::{ClientError, find_member};
use raptor_model::time::millis;
use raptor_model::{AppName, Member, Name};
use serde::Serialize;

use crate::connect::agent::Connection;
use crate::error::CommandError;

/// How many members are asked for their history at the same time. Each response can have 2 MB.
const CONCURRENT_REQUESTS: usize = 8;

/// The part of the cluster whose usage is wanted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Scope {
    /// All members and their tasks.
    Cluster,
    /// The member with this name, and its tasks.
    Member(Name),
    /// The tasks of the app with this name.
    App(AppName),
}

impl Scope {
    /// Resolves `target` to a scope. A member's name takes precedence over an app's name, which
    /// takes precedence over a member's id or address. Without a `target`, the scope is the whole
    /// cluster.
    ///
    /// # Errors
    ///
    /// Fails if there is no such member or app, or if the agent is unreachable.
    pub async fn find(connection: &Connection, target: Option<&str>) -> Result<Self, CommandError> {
        let Some(target) = target else { return Ok(Self::Cluster) };

        let members = connection.client.members().await?;
        if let Some(member) = members.iter().find(|member| member.name.as_str() == target) {
            return Ok(Self::Member(member.name.clone()));
        }

        let apps = connection.client.apps().await?;
        if apps.iter().any(|status| status.app == target) {
            return Ok(Self::App(target.into()));
        }
        if let Ok(member) = find_member(&members, target) {
            return Ok(Self::Member(member.name.clone()));
        }

        let member_names = members.iter().map(|member| member.name.as_str());
        let known = member_names.chain(apps.iter().map(|status| status.app.as_str()));
        let hint =
            "run `raptor members` to list the members, or `raptor services` to list the apps";
        Err(CommandError::unknown_name("member or app", target, known, hint))
    }

    fn node(&self) -> Option<&Name> {
        match self {
            Self::Member(node) => Some(node),
            Self::Cluster | Self::App(_) => None,
        }
    }

    fn app(&self) -> Option<AppName> {
        match self {
            Self::App(app) => Some(app.clone()),
            Self::Cluster | Self::Member(_) => None,
        }
    }
}

/// Measures the current usage, which takes about a second. Unreachable members are part of the
/// result.
///
/// # Errors
///
/// Fails if the agent of `connection` is unreachable, or if the member of `scope` no longer exists.
pub async fn measure(connection: &Connection, scope: &Scope) -> Result<ClusterUsage, ClientError> {
    let request = GetUsage { node: scope.node().map(Name::to_string), app: scope.app() };
    let mut usage = connection.client.call(&request).await?;

    usage.tasks.sort_by(|left, right| left.id.cmp(&right.id));
    Ok(usage)
}

/// The usage history that the members have recorded.
#[derive(Debug, Default, Serialize)]
pub struct ClusterHistory {
    /// The history of each reachable member's machine.
    pub members: Vec<MemberHistory>,
    /// The history of the services. A service that ran on several members has one entry for each
    /// member.
    pub services: Vec<PlacedServiceHistory>,
    /// The members whose history could not be fetched.
    pub unreachable: Vec<UnreachableMember>,
}

/// The usage history of one member's machine.
#[derive(Debug, Serialize)]
pub struct MemberHistory {
    /// The name of the member.
    pub node: Name,
    /// How many services the member left out of its response. See
    /// [`raptor_api::usage::UsageHistory::omitted_services`].
    pub omitted_services: usize,
    /// The usage of the whole machine over time.
    #[serde(flatten)]
    pub series: UsageSeries,
}

/// The usage history of one service on one member.
#[derive(Debug, Serialize)]
pub struct PlacedServiceHistory {
    /// The name of the member on which the service ran.
    pub node: Name,
    /// The usage of the service's tasks on that member over time.
    #[serde(flatten)]
    pub history: ServiceHistory,
}

/// Collects the history of the last `period`. Unreachable members are part of the result.
///
/// # Errors
///
/// Fails if the agent of `connection` is unreachable.
pub async fn history(
    connection: &Connection,
    scope: &Scope,
    period: Duration,
) -> Result<ClusterHistory, CommandError> {
    let mut members = connection.client.members().await?;
    members.retain(|member| scope.node().is_none_or(|node| *node == member.name));

    let fetch = async |member: &Member| {
        let node = member.id.to_string();
        let request = GetUsageHistory { node, app: scope.app(), since_ms: Some(millis(period)) };
        connection.client.call(&request).await
    };
    let responses: Vec<_> =
        stream::iter(&members).map(fetch).buffered(CONCURRENT_REQUESTS).collect().await;

    let mut cluster = ClusterHistory::default();
    for (member, response) in members.into_iter().zip(responses) {
        let node = member.name;
        let own = match response {
            Ok(own) => own,
            Err(error) if error.is_agent_gone() => return Err(error.into()),
            Err(error) => {
                cluster.unreachable.push(UnreachableMember { node, error: error.to_string() });
                continue;
            }
        };

        for history in own.services {
            cluster.services.push(PlacedServiceHistory { node: node.clone(), history });
        }
        let omitted_services = own.omitted_services;
        cluster.members.push(MemberHistory { node, omitted_services, series: own.machine });
    }

    cluster.services.sort_by(|left, right| {
        let by_app = left.history.app.cmp(&right.history.app);
        by_app.then_with(|| left.history.service.cmp(&right.history.service))
    });
    Ok(cluster)
}

/// The average and the highest of the known values in one column of a [`UsageSeries`].
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct AverageAndPeak<T> {
    /// The arithmetic mean of the known values.
    pub average: T,
    /// The highest known value.
    pub peak: T,
}

impl AverageAndPeak<f64> {
    /// Summarises a column of numbers. Returns `None` if no value is known.
    pub fn of_numbers(column: &[Option<f64>]) -> Option<Self> {
        let known: Vec<f64> = column.iter().flatten().copied().collect();
        let peak = known.iter().copied().reduce(f64::max)?;
        Some(Self {
            average: known.iter().sum::<f64>() / count_to_sample_value(known.len() as u64),
            peak,
        })
    }
}

impl AverageAndPeak<u64> {
    /// Summarises a column of byte counts. Returns `None` if no value is known.
    pub fn of_bytes(column: &[Option<u64>]) -> Option<Self> {
        let numbers: Vec<Option<f64>> =
            column.iter().map(|bytes| bytes.map(count_to_sample_value)).collect();
        let AverageAndPeak { average, peak } = AverageAndPeak::of_numbers(&numbers)?;
        Some(Self { average: round_bytes(average), peak: round_bytes(peak) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_does_not_take_unknown_values_for_zero() {
        let summary = AverageAndPeak::of_bytes(&[Some(10), None, Some(30)]);
        assert_eq!(summary, Some(AverageAndPeak { average: 20, peak: 30 }));
        assert_eq!(AverageAndPeak::of_bytes(&[None]), None);
    }
}
