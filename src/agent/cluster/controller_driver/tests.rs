use raptor_model::identity::testing::key;
use tokio::task::JoinSet;

use super::*;
use crate::cluster::view::ViewWriter;

/// A controller whose runs take `run_time`, and whose first runs fail.
#[derive(Default)]
struct Probe<const CANCELS: bool> {
    run_time: Duration,
    cooldown: Duration,
    failures_left: u32,
    lasting_failure: Option<String>,
    /// The input of each run that has finished.
    finished: Arc<Mutex<Vec<u64>>>,
}

impl<const CANCELS: bool> Controller for Probe<CANCELS> {
    const NAME: &'static str = "probe";
    const CANCELS_OUTDATED_RUNS: bool = CANCELS;
    const BACKOFF: Backoff = Backoff::up_to(Duration::from_secs(4));
    type Input = u64;

    fn input(view: &ClusterView) -> u64 {
        view.membership_version
    }

    async fn reconcile(&mut self, version: &u64) -> ReconcileResult {
        assert_eq!(current_controller(), Some("probe"));
        sleep(self.run_time).await;
        lock(&self.finished).push(*version);

        if self.failures_left > 0 {
            self.failures_left -= 1;
            anyhow::bail!("the disk is full");
        }
        Ok(Requeue::OnChange)
    }

    fn lasting_failure(&self) -> Option<String> {
        self.lasting_failure.clone()
    }

    fn cooldown(&self) -> Duration {
        self.cooldown
    }
}

struct Fixture {
    view: ViewWriter,
    driver: ControllerDriver,
    finished: Arc<Mutex<Vec<u64>>>,
    _task: JoinSet<()>,
}

impl Fixture {
    fn start<const CANCELS: bool>(probe: Probe<CANCELS>) -> Self {
        let view = ViewWriter::new(key(1).node_id(), "web".parse().unwrap());
        let driver = ControllerDriver::new(view.reader());
        let finished = Arc::clone(&probe.finished);
        let task = JoinSet::from_iter([driver.run(probe)]);
        Self { view, driver, finished, _task: task }
    }

    /// Changes the input, and lets half a second pass.
    async fn publish(&self, version: u64) {
        self.view.update(|view| {
            view.has_document = true;
            view.membership_version = version;
        });
        sleep(Duration::from_millis(500)).await;
    }

    async fn finished_after(&self, seconds: u64) -> Vec<u64> {
        sleep(Duration::from_secs(seconds)).await;
        lock(&self.finished).clone()
    }

    fn status(&self) -> ControllerStatus {
        self.driver.statuses().remove(0)
    }
}

#[tokio::test(start_paused = true)]
async fn controller_waits_for_the_document_and_then_runs_only_when_its_input_changes() {
    let fixture = Fixture::start(Probe::<false>::default());
    assert!(fixture.finished_after(60).await.is_empty());
    assert_eq!(fixture.status().last_run, None);

    fixture.publish(1).await;
    fixture.view.update(|view| view.machine.may_change_network = true);
    assert_eq!(fixture.finished_after(60).await, [1]);

    fixture.publish(2).await;
    assert_eq!(fixture.finished_after(60).await, [1, 2]);
}

#[tokio::test(start_paused = true)]
async fn changes_during_a_run_or_a_cooldown_cause_one_more_run() {
    let long = Duration::from_secs(5);
    for probe in [
        Probe::<false> { run_time: long, ..Probe::default() },
        Probe::<false> { cooldown: long, ..Probe::default() },
    ] {
        let fixture = Fixture::start(probe);
        for version in 1..=3 {
            fixture.publish(version).await;
        }
        assert_eq!(fixture.finished_after(60).await, [1, 3]);
    }
}

#[tokio::test(start_paused = true)]
async fn new_input_cancels_a_run_if_the_controller_allows_it() {
    let fixture =
        Fixture::start(Probe::<true> { run_time: Duration::from_secs(5), ..Probe::default() });
    fixture.publish(1).await;
    fixture.publish(2).await;
    assert!(fixture.status().running_since.is_some());

    assert_eq!(fixture.finished_after(60).await, [2]);
    assert_eq!(fixture.status().running_since, None);
}

#[tokio::test(start_paused = true)]
async fn failure_is_shown_and_retried_with_a_growing_delay() {
    let fixture = Fixture::start(Probe::<false> { failures_left: 4, ..Probe::default() });
    fixture.publish(1).await;

    // The runs begin after 0, 1, 3, 7 and 11 seconds.
    assert_eq!(fixture.finished_after(6).await.len(), 3);
    assert_eq!(fixture.status().consecutive_failures, 3);
    assert_eq!(fixture.status().last_run.unwrap().error.unwrap(), "the disk is full");

    assert_eq!(fixture.finished_after(5).await.len(), 5);
    assert_eq!(fixture.status().consecutive_failures, 0);
    assert_eq!(fixture.status().last_run.unwrap().error, None);
}

#[tokio::test(start_paused = true)]
async fn lasting_failure_is_shown_but_not_retried() {
    let failure = Some("the last backup has failed".to_owned());
    let fixture =
        Fixture::start(Probe::<false> { lasting_failure: failure.clone(), ..Probe::default() });
    fixture.publish(1).await;

    assert_eq!(fixture.finished_after(60).await, [1]);
    assert_eq!(fixture.status().last_run.unwrap().error, failure);
}
