//! Names the default cluster after the current CI job, so that two jobs never share a cluster.

use raptor_model::Name;
use raptor_sys::files::sha256;

/// For each known CI system, the environment variables that together identify a job. The jobs of a
/// matrix on GitHub differ only in their runner.
const JOB_VARIABLES: [&[&str]; 5] = [
    &["GITHUB_RUN_ID", "GITHUB_RUN_ATTEMPT", "GITHUB_JOB", "RUNNER_NAME"],
    &["CI_JOB_ID", "CI_SERVER_URL"],
    &["BUILD_TAG", "NODE_NAME", "EXECUTOR_NUMBER"],
    &["BUILDKITE_JOB_ID"],
    &["CIRCLE_WORKFLOW_JOB_ID", "CIRCLE_NODE_INDEX"],
];

/// Returns the name of the current CI job's cluster, or `None` outside CI. `variable` reads an
/// environment variable.
pub fn job_cluster_name(variable: impl Fn(&str) -> Option<String>) -> Option<Name> {
    let is_set = |name: &&str| variable(name).is_some_and(|value| !value.is_empty());
    let names = JOB_VARIABLES.iter().find(|names| names.first().is_some_and(is_set))?;
    let values: Vec<String> = names.iter().map(|name| variable(name).unwrap_or_default()).collect();
    let digest = sha256(values.join("\n").as_bytes()).ok()?;
    format!("ci-{}", digest.get(..10)?).parse().ok()
}

/// Returns whether `name` is the cluster of this CI job, and all `known` clusters belong to CI jobs
/// too.
///
/// The user then cannot have meant another cluster. This lets `raptor config` and `raptor compute`
/// work before the first `raptor spawn`, as they do outside CI.
pub(crate) fn is_only_possible_cluster<'a>(
    name: &Name,
    mut known: impl Iterator<Item = &'a Name>,
) -> bool {
    job_cluster_name(|name| std::env::var(name).ok()).as_ref() == Some(name)
        && known.all(|other| other.as_str().starts_with("ci-"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_of_a_job_share_a_cluster_and_other_jobs_do_not() {
        let cluster_of = |attempt: &str, runner: &str| {
            job_cluster_name(|name| match name {
                "GITHUB_RUN_ID" => Some("7".to_owned()),
                "GITHUB_RUN_ATTEMPT" => Some(attempt.to_owned()),
                "RUNNER_NAME" => Some(runner.to_owned()),
                _ => None,
            })
            .unwrap()
        };
        assert_eq!(cluster_of("1", "a"), cluster_of("1", "a"));
        assert_ne!(cluster_of("1", "a"), cluster_of("2", "a"));
        assert_ne!(cluster_of("1", "a"), cluster_of("1", "b"));
        assert_eq!(job_cluster_name(|_| None), None);
        assert_eq!(job_cluster_name(|_| Some(String::new())), None);
    }
}
