//! Tests the replication of the journal between agents.

use futures_util::StreamExt as _;
use raptor_api::request::ListEvents;
use raptor_model::{EVENT_SIZE_MAX, Event, EventKind, NewEvent};
use raptor_store::journal::{Journal, SeriesId, SignedEvent, encode_events};

use super::*;
use crate::journal::JournalHandle;

fn event(kind: EventKind, id: &str) -> NewEvent {
    let event = NewEvent::new(id.to_owned(), kind, "name".to_owned(), "text".to_owned());
    NewEvent { operator: Some("ann@desk".to_owned()), ..event }
}

fn note(id: &str) -> NewEvent {
    event(EventKind::Note, id)
}

fn ids(events: Vec<Event>) -> Vec<String> {
    events.into_iter().map(|event| event.content.id).collect()
}

impl Machine {
    fn journal(&self) -> &JournalHandle {
        self.context.as_ref().unwrap().journal()
    }

    async fn until_it_has(&self, expected: &[&str]) {
        let has = async || ids(self.journal().list(ListEvents::default()).await.unwrap());
        until(&format!("it has {expected:?}"), async || has().await == expected).await;
    }

    /// Returns the counts of oversized, invalid, forged and unauthorised events, concatenated as in
    /// `"0001"`.
    fn refused(&self) -> String {
        let [.., refused] = self.journal().metrics();
        refused.samples.iter().map(|sample| sample.value.to_string()).collect()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn history_of_an_evicted_member_reaches_a_newcomer_but_it_adds_nothing() {
    let mut machines = cluster(2).await;
    let mut second = machines.pop().unwrap();
    let first = &machines[0];
    let mut following = first.journal().follow(5);
    assert_eq!(following.next().await, Some(Vec::new()));
    second.journal().append(note("a")).await.unwrap();
    assert_eq!(ids(timeout(TIMEOUT, following.next()).await.unwrap().unwrap()), ["a"]);
    assert_eq!(first.journal().append(note("a")).await.unwrap().member.as_str(), "m1");
    first.handle().ask(|reply| Command::Evict("m1".to_owned(), reply)).await.unwrap();
    assert!(second.ended().await.is_err());

    let (key, file) = initialise::load_key_and_machine_file(&second.home()).unwrap();
    let series = SeriesId::new(second.node, EventKind::Note).unwrap();
    let header = Journal::default().next_event_header(series, wall_clock(), wall_clock());
    let late = SignedEvent::sign(&key, file.genesis.unwrap().cluster_id(), &header, &note("b"));
    let pushed = first
        .journal()
        .handle_pushed_events(second.node, encode_events(&[late.unwrap()]).into())
        .await;
    assert!(matches!(pushed, Err(AgentError::Forbidden(_))), "{pushed:?}");

    let mut newcomer = Machine::new("new", false);
    newcomer.join_through(first, "new").await;
    newcomer.start().await;
    newcomer.until_it_has(&["a"]).await;
    let history = newcomer.journal().follow(5).next().await.unwrap();
    assert_eq!(history[0].member.as_str(), "m1");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_reads_events_and_what_is_refused_is_counted() {
    let machines = cluster(1).await;
    let first = &machines[0];
    let mut worker = Machine::new("worker", false);
    let node = worker.node;
    let name = "worker".parse().unwrap();
    let request =
        AdmitRequest { node, name, role: Role::Worker, endpoints: Vec::new(), request_id: None };
    let admitted = first.handle().ask(|reply| Command::Admit(request, reply)).await.unwrap();
    initialise::adopt(&worker.home(), &admitted, false).unwrap();
    worker.start().await;
    first.journal().append(note("a")).await.unwrap();
    worker.until_it_has(&["a"]).await;
    assert!(matches!(worker.journal().append(note("b")).await, Err(AgentError::Forbidden(_))));
    assert_eq!(worker.refused(), "0001");

    let client = first.serve();
    let long = NewEvent { text: "x".repeat(EVENT_SIZE_MAX), ..note("long") };
    for wrong in [long, note(""), event(EventKind::Unknown, "c")] {
        let error = AgentError::from(client.call(&wrong).await.unwrap_err());
        assert!(matches!(error, AgentError::Invalid(_)), "{error}");
    }
    first.journal().handle_pushed_events(first.node, vec![1, 0, 7].into()).await.unwrap();
    assert_eq!(first.refused(), "1300");
    let since = Some(raptor_model::Timestamp::from_millis(1));
    let request = ListEvents { kind: Some(EventKind::Note), since, limit: Some(9) };
    assert_eq!(ids(client.call(&request).await.unwrap()), ["a"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn note_is_refused_while_the_disk_fails_and_the_status_says_so() {
    let machines = cluster(1).await;
    let machine = &machines[0];
    let directory = machine.home().journal_directory();
    let is_reported = async || {
        let status = machine.handle().ask(Command::Status).await.unwrap();
        status.problems.iter().any(|problem| problem.contains("cannot record events"))
    };
    std::fs::write(&directory, "").unwrap();
    let refused = machine.journal().append(note("a")).await;
    assert!(matches!(refused, Err(AgentError::Unavailable(_))), "{refused:?}");
    assert!(is_reported().await);
    std::fs::remove_file(&directory).unwrap();
    machine.journal().append(note("b")).await.unwrap();
    machine.until_it_has(&["b"]).await;
    machine.journal().maintain(raptor_store::journal::retention_cutoff(wall_clock()));
    until("the problem is gone", async || !is_reported().await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failing_journal_is_in_the_status_of_the_other_members() {
    let machines = cluster(2).await;
    let directory = machines[1].home().journal_directory();
    let _ = std::fs::remove_dir_all(&directory);
    std::fs::write(&directory, "").unwrap();
    machines[1].journal().append(note("a")).await.unwrap_err();
    until("the first member names the second", async || {
        let status = machines[0].handle().ask(Command::Status).await.unwrap();
        status.problems.iter().any(|problem| problem.contains("may lack events"))
    })
    .await;
}
