//! Tests of one-off tasks and of the options of `service exec`.

use raptor_api::one_off::PlaceRun;
use raptor_model::service::{Mount, MountSource, Replicas};

use super::*;
use crate::scheduler::testing::{Call, Cluster, pass};

fn service(replicas: u32) -> ServiceSpec {
    let source = MountSource::Volume { name: "data".to_owned(), subpath: None };
    let mount = Mount { target: "/data".to_owned(), source, read_only: false, options: Vec::new() };
    ServiceSpec {
        environment: [("WORD".to_owned(), "one".to_owned())].into(),
        mounts: vec![mount],
        replicas: Replicas::Count(replicas),
        ..ServiceSpec::default()
    }
}

fn request(argv: &[&str]) -> RunRequest {
    let command = CommandRequest {
        app: "shop".into(),
        target: "main".to_owned(),
        argv: argv.iter().map(|word| (*word).to_owned()).collect(),
        has_terminal: false,
        options: CommandOptions::default(),
    };
    RunRequest { command, entrypoint: None }
}

fn place(cluster: &Cluster) -> Result<RunPlace, AgentError> {
    let request = PlaceRun { app: "shop".into(), service: "main".into() };
    cluster.members[0]
        .scheduler()
        .place_one_off_task(&cluster.members[0].apps().view.apps(), &request)
}

async fn start(cluster: &Cluster) -> watch::Receiver<RunProgress> {
    let request = StartRun { run: request(&["migrate"]), place: place(cluster).unwrap() };
    let updates = cluster.members[0].apps().start_one_off(request).await.unwrap();
    pass(1).await;
    updates
}

async fn deployed(members: u64, service: ServiceSpec) -> Arc<Cluster> {
    let cluster = Cluster::start(members).await;
    cluster.deploy(&"shop".into(), service);
    pass(5).await;
    cluster
}

#[tokio::test(start_paused = true)]
async fn task_lives_as_long_as_its_client_and_is_no_replica() {
    let cluster = deployed(1, service(1)).await;
    let member = &cluster.members[0];
    let first = start(&cluster).await;
    let second = start(&cluster).await;
    assert_eq!(first.borrow().argv, Some(vec!["migrate".to_owned()]));
    pass(200).await;
    assert_eq!(member.docker.tasks().len(), 3);
    assert_eq!(member.states(), ["shop.main.1.1 ready"]);
    drop(first);
    pass(1).await;
    assert_eq!(member.docker.tasks().len(), 2);
    // The second client's connection is closed when the agent restarts.
    cluster.start_agent(0);
    pass(5).await;
    assert_eq!(member.docker.tasks(), ["shop.main.1.1"]);
    drop(second);
}

#[tokio::test(start_paused = true)]
async fn client_that_leaves_early_and_a_removed_app_leave_nothing() {
    let cluster = deployed(1, service(1)).await;
    let member = &cluster.members[0];
    for slow in [Call::Fetch, Call::Create] {
        member.docker.hang(&[slow]);
        drop(start(&cluster).await);
        pass(1).await;
        member.docker.hang(&[]);
        pass(5).await;
        assert_eq!(member.docker.tasks(), ["shop.main.1.1"], "{slow:?}");
    }
    let _updates = start(&cluster).await;
    cluster.remove(&"shop".into());
    pass(5).await;
    assert_eq!(member.docker.tasks(), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn task_goes_to_the_data_and_new_data_is_recorded_first() {
    let cluster = deployed(2, service(0)).await;
    assert_eq!(place(&cluster).unwrap().volumes, ["shop_data".into()]);
    let owner = cluster.members[1].id;
    cluster.give_volume_to(1).await;
    let found = place(&cluster).unwrap();
    assert_eq!((found.node, found.volumes.len()), (owner, 0));
    cluster.kill_agent(1);
    pass(10).await;
    assert!(place(&cluster).unwrap_err().to_string().contains("on m1, which is unreachable"));
}

#[tokio::test(start_paused = true)]
async fn exclusive_service_does_not_run_twice() {
    let cluster = deployed(1, ServiceSpec { exclusive: true, ..service(1) }).await;
    assert!(place(&cluster).unwrap_err().to_string().contains("service stop shop/main"));
}

#[test]
fn other_entrypoint_drops_the_command_of_the_service() {
    let words = |word: &str| Some(vec![word.to_owned()]);
    for (argv, entrypoint, command) in [
        (&[][..], None, words("serve")),
        (&[][..], words("sh"), None),
        (&["x"][..], words("sh"), words("x")),
    ] {
        let mut service = ServiceSpec { command: words("serve"), ..ServiceSpec::default() };
        make_one_off(&mut service, &RunRequest { entrypoint, ..request(argv) }).unwrap();
        assert_eq!(service.command, command);
    }
}

#[test]
fn options_of_exec_have_an_effect_or_are_refused() {
    let mut request = request(&["id"]).command;
    request.options.environment.insert("A".to_owned(), "b".to_owned());
    let exec = |kind, request: &CommandRequest| {
        exec_with_options(kind, request, |argv| {
            ["docker", "exec", "task"]
                .map(str::to_owned)
                .into_iter()
                .chain(argv.iter().cloned())
                .collect()
        })
    };
    assert_eq!(exec(RuntimeKind::Process, &request).unwrap()[3..], ["env", "A=b", "id"]);
    request.options.user = Some("5".to_owned());
    assert!(exec(RuntimeKind::Process, &request).is_err());
    let words = exec(RuntimeKind::Docker, &request).unwrap();
    assert_eq!(words.join(" "), "docker exec --user=5 --env=A=b task id");
}
