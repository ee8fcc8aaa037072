//! An agent whose main thread is blocked.

use raptor_sys::task::RuntimeThread;

use super::*;

#[tokio::test]
async fn member_stays_alive_while_a_controller_blocks_but_not_for_ever() {
    let mut observer = Machine::new("observer", true);
    observer.start().await;
    let mut blocked = Machine::new("blocked", false);
    blocked.join_through(&observer, "blocked").await;

    let main_thread = RuntimeThread::start("main").await.unwrap();
    let starting = async move {
        blocked.start().await;
        blocked
    };
    let blocked = main_thread.enter(|| tokio::spawn(starting)).await.unwrap();
    until("both members are alive", async || observer.alive().await == 2).await;

    let running_time =
        async || blocked.handle().ask(Command::Fleet).await.unwrap().pauses.running_time;
    let ran_before = running_time().await;
    let (release, released) = std::sync::mpsc::channel::<()>();
    let blocked_at = Instant::now();
    main_thread.enter(|| tokio::spawn(async move { released.recv() }));
    until("the blocked member has failed", async || {
        let members = observer.handle().ask(Command::Members).await.unwrap();
        members.iter().any(|member| member.status == Status::Failed)
    })
    .await;
    assert!(blocked_at.elapsed() > Duration::from_secs(15));

    drop(release);
    assert!(running_time().await < ran_before + Duration::from_secs(12), "it counts as a pause");
    until("the member has returned", async || observer.alive().await == 2).await;
}
