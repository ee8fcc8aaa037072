//! Tests which backup buckets can be witnesses, and reports the results to the coordinator.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::FutureExt as _;
use raptor_model::lease::{BucketId, BucketTest};
use raptor_model::time::backoff;
use raptor_planner::services::failover::may_fail_over;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};

use crate::cluster::controller_driver::{Controller, ReconcileResult, Requeue};
use crate::cluster::view::ClusterView;
use crate::volumes::VolumeContext;
use crate::volumes::failover::bucket::Bucket;

const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// The delay after the first failed test. It doubles up to [`RETRY_INTERVAL_MAX`].
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(300);

/// How often a test that has passed is repeated, because the server may be replaced.
const REPEAT_INTERVAL: Duration = Duration::from_hours(24);

/// Runs [`keep_testing`] for each backup bucket while any app asks for automatic failover.
pub(crate) struct BucketTesters {
    agent: VolumeContext,
    running: BTreeMap<BucketId, AbortHandle>,
    tasks: JoinSet<()>,
}

impl BucketTesters {
    pub(crate) fn new(agent: &VolumeContext) -> Self {
        Self { agent: agent.clone(), running: BTreeMap::new(), tasks: JoinSet::new() }
    }
}

impl Controller for BucketTesters {
    const NAME: &'static str = "bucket-tests";
    type Input = BTreeSet<BucketId>;

    fn input(view: &ClusterView) -> Self::Input {
        let targets = view.document.backups.config.targets.values();
        let mut buckets: BTreeSet<BucketId> =
            targets.filter_map(|target| BucketId::of_target(&target.url)).collect();
        if !buckets.is_empty() && !view.document.apps.values().any(|app| may_fail_over(app)) {
            buckets.clear();
        }
        buckets
    }

    async fn reconcile(&mut self, buckets: &Self::Input) -> ReconcileResult {
        let agent = &self.agent;
        while self.tasks.try_join_next().is_some() {}
        for (bucket, task) in self.running.extract_if(.., |bucket, _| !buckets.contains(bucket)) {
            task.abort();
            agent
                .tasks
                .copies
                .send_if_modified(|report| report.bucket_tests.remove(&bucket).is_some());
        }
        for bucket in buckets {
            let start = || self.tasks.spawn(keep_testing(agent.clone(), *bucket).boxed());
            self.running.entry(*bucket).or_insert_with(start);
        }
        Ok(Requeue::OnChange)
    }
}

/// Tests `bucket` again and again, until the task is aborted.
async fn keep_testing(agent: VolumeContext, bucket: BucketId) {
    let report = |test: BucketTest| {
        let copies = &agent.tasks.copies;
        copies.send_if_modified(|report| {
            report.bucket_tests.insert(bucket, test.clone()) != Some(test)
        });
    };
    report(BucketTest::Running);

    let mut failures = 0;
    loop {
        let test = async { Bucket::open(&agent, bucket)?.test(&agent).await };
        let result = match timeout(TEST_TIMEOUT, test).await {
            Ok(Ok(true)) => BucketTest::Passed,
            // A flaw that shows only in a race may not show next time, so this result is final.
            Ok(Ok(false)) => return report(BucketTest::IgnoresConditions),
            Ok(Err(error)) => BucketTest::Failed(error.to_string()),
            Err(_) => BucketTest::Failed("it does not respond".to_owned()),
        };

        let delay = if result == BucketTest::Passed {
            failures = 0;
            REPEAT_INTERVAL
        } else {
            failures += 1;
            backoff(RETRY_INTERVAL, RETRY_INTERVAL_MAX, failures - 1)
        };
        report(result);
        sleep(delay).await;
    }
}
