//! Tests two gateways, where requests to one gateway reach the tasks behind the other.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt as _};
use hyper::body::Incoming;
use hyper::{Request, Response};
use raptor_model::gateway::{
    Backend, BackendAddress, BackendState, MemberPort, Protocol, RoutingTablePart, WorkerAccess,
};
use raptor_model::identity::testing::key;
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, timeout};

use crate::client::GatewayClient;
use crate::client_address::Client;
use crate::peer::{self, Hello, HelloReply, PeerRequest, PeerResponse};
use crate::tests::fixture::{Browser, Fixture, TIMEOUT, Task, part, run, until};

const GET: &str = "GET / HTTP/1.1\r\nhost: a\r\n\r\n";
const POST: &str = "POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 2\r\n\r\nhi";
const STREAM_ACCEPTED: &[u8] = b"HTTP/1.1 101 Switching Protocols\r\n\r\n";

/// A member with a gateway, and a fake agent that carries streams to that gateway.
pub(super) struct Member {
    pub(super) gateway: Fixture,
    protocol: Protocol,
    directory: TempDir,
    pub(super) is_dead: watch::Sender<bool>,
    agent: AbortHandle,
}

impl Drop for Member {
    fn drop(&mut self) {
        self.agent.abort();
    }
}

impl Member {
    pub(super) async fn start(protocol: Protocol, tasks: &[Backend]) -> Self {
        let gateway = Fixture::start().await;
        let directory = tempfile::tempdir().unwrap();
        let is_dead = watch::Sender::new(false);
        let listener = UnixListener::bind(directory.path().join("agent.sock")).unwrap();
        publish(&gateway, protocol, tasks).await;
        let dies = is_dead.subscribe();
        let client = gateway.client.clone();
        let agent = tokio::spawn(async move {
            let mut streams = JoinSet::new();
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                streams.spawn(pass_on(stream, client.clone(), dies.clone()));
            }
        });
        Self { gateway, protocol, directory, is_dead, agent: agent.abort_handle() }
    }

    /// Returns the backend through which another gateway reaches this member.
    pub(super) fn backend(&self) -> Backend {
        let node = key(1).node_id();
        let agent = self.directory.path().join("agent.sock");
        let port = MemberPort { node, port: "shop/web:80".to_owned(), agent };
        let address = BackendAddress::Member(port);
        Backend { task: node.to_string(), address, state: BackendState::Ready }
    }

    /// Closes the agent's streams, and accepts no new ones.
    pub(super) fn stop_agent(&self) {
        self.agent.abort();
    }

    async fn set(&self, tasks: &[Backend]) {
        publish(&self.gateway, self.protocol, tasks).await;
    }
}

/// Opens the internal listener.
async fn publish(gateway: &Fixture, protocol: Protocol, tasks: &[Backend]) {
    let mut part = part_on_mesh(protocol, tasks);
    part.listeners[0].is_internal = true;
    gateway.put("member", part).await;
}

/// Returns the part of a member that has a mesh interface. Loopback stands in for the mesh.
pub(super) fn part_on_mesh(protocol: Protocol, backends: &[Backend]) -> RoutingTablePart {
    let mut part = part(protocol, None, backends);
    part.machine.mesh_addresses = vec![Ipv4Addr::LOCALHOST.into()];
    part
}

/// Reads the HTTP head with which a gateway asks its agent for a stream.
async fn read_stream_request(stream: UnixStream) -> io::Result<BufReader<UnixStream>> {
    let mut stream = BufReader::new(stream);
    let mut line = String::new();
    while line != "\r\n" {
        line.clear();
        stream.read_line(&mut line).await?;
    }
    Ok(stream)
}

/// Carries a stream to `gateway`, as the agents do. While the member is dead, the stream stays open
/// but carries nothing.
pub(super) async fn pass_on(
    near: UnixStream,
    gateway: GatewayClient,
    mut dies: watch::Receiver<bool>,
) {
    let passing = async {
        let mut near = read_stream_request(near).await?;
        let mut far = gateway.connect_peer("member".to_owned(), None).await?;
        near.write_all(STREAM_ACCEPTED).await?;
        copy_bidirectional(&mut near, &mut far).await?;
        io::Result::Ok(())
    };
    tokio::pin!(passing);
    loop {
        tokio::select! {
            biased;
            true = async { dies.wait_for(|is_dead| *is_dead).await.is_ok() } => {}
            _ = &mut passing => return,
        }
        drop(dies.wait_for(|is_dead| !is_dead).await);
    }
}

async fn task(name: &'static str) -> Task {
    Task::http(name, move |_| async move { Response::new(name.to_owned()) }).await
}

#[tokio::test]
async fn task_of_another_member_responds_and_learns_about_the_client() {
    let client_of = |request: Request<Incoming>| async move {
        let client = request.headers().get("x-forwarded-for").unwrap();
        Response::new(client.to_str().unwrap().to_owned())
    };
    for (protocol, seen) in [(Protocol::Http, "127.0.0.1"), (Protocol::Tcp, "9.9.9.9")] {
        let task = Task::http("far", client_of).await;
        let far = Member::start(protocol, &[task.ready()]).await;
        let near = Fixture::start().await;
        let address = near.publish(protocol, &[far.backend()]).await;
        let mut browser = Browser::new(address);
        for _ in 0..3 {
            let request = "GET / HTTP/1.1\r\nhost: a\r\nx-forwarded-for: 9.9.9.9\r\n\r\n";
            let response = browser.ask(request).await.unwrap();
            assert_eq!(response, (200, seen.to_owned()));
        }
    }
}

#[tokio::test]
async fn tcp_server_of_another_member_may_speak_first() {
    let task = Task::new("far", |mut stream| async move {
        stream.write_all(b"welcome").await.unwrap();
        let (mut read, mut write) = stream.split();
        let _ = tokio::io::copy(&mut read, &mut write).await;
    })
    .await;
    let far = Member::start(Protocol::Tcp, &[task.ready()]).await;
    let near = Fixture::start().await;
    let address = near.publish(Protocol::Tcp, &[far.backend()]).await;
    let mut client = TcpStream::connect(address).await.unwrap();
    let mut text = [0; 7];
    timeout(TIMEOUT, client.read_exact(&mut text)).await.unwrap().unwrap();
    assert_eq!(&text, b"welcome");
    client.write_all(b"hello").await.unwrap();
    client.shutdown().await.unwrap();
    let mut rest = Vec::new();
    timeout(TIMEOUT, client.read_to_end(&mut rest)).await.unwrap().unwrap();
    assert_eq!(rest, b"hello");
}

#[tokio::test]
async fn connections_over_the_mesh_need_no_agent_and_find_a_newer_gateway() {
    let task = task("far").await;
    let far = Member::start(Protocol::Tcp, &[task.ready()]).await;
    let near = Fixture::start().await;
    let address =
        near.put("member", part_on_mesh(Protocol::Tcp, &[far.backend()])).await[0].address;
    let ask = async |browser: &mut Browser| assert_eq!(browser.ask(GET).await.unwrap().1, "far");
    let browser = || Browser::new(address.unwrap());
    ask(&mut browser()).await;
    let newer = run(far.gateway.directory.path());
    until(async || far.gateway.has_ended()).await;
    // This connection finds the old port closed.
    let mut open = browser();
    ask(&mut open).await;
    far.stop_agent();
    ask(&mut open).await;
    ask(&mut browser()).await;
    newer.abort();
}

#[tokio::test]
async fn first_connection_to_a_slow_member_needs_no_agent_once_it_is_open() {
    let task = task("far").await;
    let far = Member::start(Protocol::Tcp, &[task.ready()]).await;
    let near = Fixture::start().await;
    let address =
        near.put("member", part_on_mesh(Protocol::Tcp, &[far.backend()])).await[0].address;
    let mut browser = Browser::new(address.unwrap());

    far.is_dead.send_replace(true);
    let stall = async {
        until(async || near.in_flight(&far.backend().task).await > 0).await;
        let started = Instant::now();
        until(async || started.elapsed() > Duration::from_secs(1)).await;
        far.is_dead.send_replace(false);
    };
    let (response, ()) = tokio::join!(browser.ask(GET), stall);
    assert_eq!(response.unwrap().1, "far");

    far.stop_agent();
    until(async || far.agent.is_finished()).await;
    assert_eq!(browser.ask(GET).await.unwrap().1, "far");
}

#[tokio::test]
async fn member_that_is_unreachable_over_the_mesh_is_reached_through_the_agents() {
    let task = task("far").await;
    let far = Member::start(Protocol::Tcp, &[task.ready()]).await;
    let near = Fixture::start().await;
    // The kernel does not choose this source address, so no route goes through the mesh.
    let mut part = part_on_mesh(Protocol::Tcp, &[far.backend()]);
    part.machine.mesh_addresses = vec![Ipv4Addr::new(127, 0, 0, 2).into()];
    let mut browser = Browser::new(near.put("member", part).await[0].address.unwrap());

    assert_eq!(browser.ask(GET).await.unwrap().1, "far");

    far.stop_agent();
    until(async || far.agent.is_finished()).await;
    browser.ask(GET).await.unwrap_err();
}

#[tokio::test]
async fn restart_of_an_agent_is_not_taken_for_a_blocked_mesh() {
    let task = task("far").await;
    let far = Member::start(Protocol::Tcp, &[task.ready()]).await;
    let near = Fixture::start().await;
    let socket = far.directory.path().join("agent.sock");
    std::fs::remove_file(&socket).unwrap();
    let agent = UnixListener::bind(socket).unwrap();
    let mesh = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address =
        near.put("member", part_on_mesh(Protocol::Tcp, &[far.backend()])).await[0].address;
    let mut browser = Browser::new(address.unwrap());

    // The first agent names an endpoint, and exits while the gateway is pinging that endpoint.
    let name_endpoint = async |stream| {
        let mut stream = read_stream_request(stream).await?;
        stream.write_all(STREAM_ACCEPTED).await?;
        peer::receive::<Hello>(&mut stream).await?;
        let token = serde_json::from_str("[1, 2]")?;
        let answer = PeerResponse::Endpoints { addresses: vec![mesh.local_addr()?], token };
        peer::send(&mut stream, &HelloReply { token, answer }).await
    };
    let agents = async {
        let mut streams = FuturesUnordered::new();
        let ping = loop {
            tokio::select! {
                stream = agent.accept() => streams.push(name_endpoint(stream.unwrap().0)),
                Some(_) = streams.next() => {}
                ping = mesh.accept() => break ping,
            }
        };
        drop((streams, ping));

        let mut streams = FuturesUnordered::new();
        let pass_on = |stream| pass_on(stream, far.gateway.client.clone(), far.is_dead.subscribe());
        loop {
            tokio::select! {
                stream = agent.accept() => streams.push(pass_on(stream.unwrap().0)),
                Some(()) = streams.next() => {}
            }
        }
    };
    tokio::select! {
        response = browser.ask(GET) => assert_eq!(response.unwrap().1, "far"),
        () = agents => {}
    }

    // The second agent has exited too, and has closed its streams.
    assert_eq!(browser.ask(GET).await.unwrap().1, "far");
}

#[tokio::test]
async fn program_on_the_mesh_reaches_no_task_without_the_token() {
    let task = task("far").await;
    let far = Member::start(Protocol::Tcp, &[task.ready()]).await;
    let mut stream = far.gateway.client.connect_peer("member".to_owned(), None).await.unwrap();
    peer::send(&mut stream, &Hello { token: None, request: PeerRequest::Endpoints }).await.unwrap();
    let HelloReply { token: wrong, answer: response } = peer::receive(&mut stream).await.unwrap();
    let PeerResponse::Endpoints { addresses, token } = response else { panic!("{response:?}") };
    for (token, gets_reply) in [(None, false), (Some(wrong), false), (Some(token), true)] {
        let mut stream = TcpStream::connect(addresses[0]).await.unwrap();
        let request =
            PeerRequest::Connect { port: "shop/web:80".to_owned(), client: Client::GATEWAY };
        peer::send(&mut stream, &Hello { token, request }).await.unwrap();
        assert_eq!(peer::receive::<HelloReply>(&mut stream).await.is_ok(), gets_reply);
    }
}

#[tokio::test]
async fn worker_reaches_only_its_ports_and_cannot_name_a_private_client() {
    let headers = |request: Request<Incoming>| async move {
        Response::new(format!("{:?}\n", request.headers()))
    };
    let task = Task::http("far", headers).await;
    let gateway = Fixture::start().await;
    let allowed = key(1).node_id();
    let other = key(2).node_id();
    let mut part = part_on_mesh(Protocol::Http, &[task.ready()]);
    part.listeners[0].is_internal = true;
    let access =
        WorkerAccess { ports: ["shop/web:80".to_owned()].into(), ..WorkerAccess::default() };
    part.workers = [(allowed, access), (other, WorkerAccess::default())].into();
    gateway.put("member", part).await;
    let ask = async |worker, request| {
        let mut stream = gateway.client.connect_peer("member".to_owned(), worker).await.unwrap();
        peer::send(&mut stream, &Hello { token: None, request }).await.unwrap();
        (peer::receive::<HelloReply>(&mut stream).await.unwrap().answer, stream)
    };
    let connect =
        || PeerRequest::Connect { port: "shop/web:80".to_owned(), client: Client::GATEWAY };
    assert!(matches!(ask(Some(other), connect()).await.0, PeerResponse::NotReady));

    let (_, mut stream) = ask(Some(allowed), connect()).await;
    let request = "GET / HTTP/1.1\r\nhost: a\r\nconnection: close\r\nx-real-ip: 10.0.0.1\r\n\
                   x-forwarded-for: 127.0.0.1, 9.9.9.9, 10.0.0.1\r\n\r\n";
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut seen = String::new();
    timeout(TIMEOUT, stream.read_to_string(&mut seen)).await.unwrap().unwrap();
    assert!(
        seen.contains("9.9.9.9") && !seen.contains("127.0.0.1") && !seen.contains("10.0.0.1"),
        "{seen}"
    );

    // The worker's token is not valid from another address, where it would pass for a full member.
    let (response, _) = ask(Some(allowed), PeerRequest::Endpoints).await;
    let PeerResponse::Endpoints { addresses, token } = response else { panic!("{response:?}") };
    let mut stream = TcpStream::connect(addresses[0]).await.unwrap();
    peer::send(&mut stream, &Hello { token: Some(token), request: connect() }).await.unwrap();
    assert!(peer::receive::<HelloReply>(&mut stream).await.is_err());
}

#[tokio::test]
async fn process_does_not_take_a_client_of_another_member_for_a_local_one() {
    let task = Task::new("far", |mut stream| async move {
        let peer = stream.peer_addr().unwrap().ip().to_string();
        stream.write_all(peer.as_bytes()).await.unwrap();
    })
    .await;
    let far = Member::start(Protocol::Tcp, &[task.ready()]).await;
    let near = Fixture::start().await;
    for (backend, is_local) in [(task.ready(), true), (far.backend(), false)] {
        let mut client =
            TcpStream::connect(near.publish(Protocol::Tcp, &[backend]).await).await.unwrap();
        let mut seen = String::new();
        timeout(TIMEOUT, client.read_to_string(&mut seen)).await.unwrap().unwrap();
        assert_eq!(seen.parse::<Ipv4Addr>().unwrap() == Ipv4Addr::LOCALHOST, is_local, "{seen}");
    }
}

/// The member stalls for longer than all short timeouts, but recovers before the gateway gives up.
#[tokio::test]
async fn slow_member_is_awaited_and_gets_each_request_once() {
    let seen = Arc::new(AtomicUsize::new(0));
    let is_slow = watch::Sender::new(true);
    let counter = Arc::clone(&seen);
    let slowness = is_slow.subscribe();
    let slow = Task::http("far", move |_| {
        let counter = Arc::clone(&counter);
        let mut slowness = slowness.clone();
        async move {
            counter.fetch_add(1, Ordering::Relaxed);
            drop(slowness.wait_for(|is_slow| !is_slow).await);
            Response::new("far".to_owned())
        }
    });
    let slow = slow.await;
    let own = task("own").await;
    let far = Member::start(Protocol::Http, &[slow.ready()]).await;
    let alone = Fixture::start().await;
    let with_other = Fixture::start().await;
    let ask = |address, request: &'static str| {
        tokio::spawn(async move { Browser::new(address).ask(request).await.unwrap() })
    };
    let get = ask(alone.publish(Protocol::Http, &[far.backend()]).await, GET);
    let address = with_other.publish(Protocol::Http, &[far.backend()]).await;
    let delete = ask(address, "DELETE / HTTP/1.1\r\nhost: a\r\n\r\n");
    until(async || seen.load(Ordering::Relaxed) == 2).await;
    with_other.publish(Protocol::Http, &[far.backend(), own.ready()]).await;
    far.is_dead.send_replace(true);
    let started = Instant::now();
    until(async || started.elapsed() > Duration::from_secs(3)).await;
    far.is_dead.send_replace(false);
    is_slow.send_replace(false);
    for asked in [get, delete] {
        assert_eq!(asked.await.unwrap(), (200, "far".to_owned()));
    }
    assert_eq!(seen.load(Ordering::Relaxed), 2);
}

/// A load generator that sends requests on many connections, and records the failures and the
/// highest latency.
pub(super) struct Load {
    clients: JoinSet<(Vec<String>, Duration)>,
    stop: watch::Sender<bool>,
}

impl Load {
    pub(super) fn start(address: SocketAddr, requests: &'static [&'static str]) -> Self {
        let mut clients = JoinSet::new();
        let stop = watch::Sender::new(false);
        for _ in 0..30 {
            let stop = stop.subscribe();
            clients.spawn(async move {
                let mut browser = Browser::new(address);
                let mut failures = Vec::new();
                let mut longest = Duration::ZERO;
                for request in requests.iter().cycle() {
                    if *stop.borrow() {
                        break;
                    }
                    let started = Instant::now();
                    let response = browser.ask(request).await;
                    longest = longest.max(started.elapsed());
                    if !matches!(response, Ok((200, _))) {
                        failures.push(format!("{response:?}"));
                    }
                }
                (failures, longest)
            });
        }
        Self { clients, stop }
    }

    pub(super) async fn finish(self) -> (Vec<String>, Duration) {
        self.stop.send_replace(true);
        let mut failures = Vec::new();
        let mut longest = Duration::ZERO;
        for (failed, time) in self.clients.join_all().await {
            failures.extend(failed);
            longest = longest.max(time);
        }
        (failures, longest)
    }
}

pub(super) async fn requests(gateway: &Fixture) -> u64 {
    gateway.client.status().await.unwrap().routes.iter().map(|route| route.requests).sum()
}

/// Kills a member under load and asserts that no request fails. Returns the highest latency.
async fn kill_member_under_load() -> Duration {
    let own_task = task("own").await;
    let far_task = task("far").await;
    let far = Member::start(Protocol::Http, &[far_task.ready()]).await;
    let near = Fixture::start().await;
    let address = near.publish(Protocol::Http, &[own_task.ready(), far.backend()]).await;
    let load = Load::start(address, &[GET]);
    until(async || near.in_flight(&far.backend().task).await > 0).await;
    far.is_dead.send_replace(true);
    // Long enough for the member to be tried again.
    let died = Instant::now();
    until(async || died.elapsed() > Duration::from_secs(3)).await;
    let (failures, longest) = load.finish().await;
    println!("longest {longest:?}");
    assert_eq!(failures, Vec::<String>::new());
    longest
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_that_dies_under_load_fails_no_get() {
    kill_member_under_load().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "asserts real time: run by ./runtests.sh --all"]
async fn member_that_dies_under_load_delays_no_get_for_long() {
    let longest = kill_member_under_load().await;
    // It takes 0.7 seconds on an idle host.
    assert!(longest < Duration::from_secs(2), "{longest:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_whose_tasks_drain_under_load_fails_no_request() {
    let own_task = task("own").await;
    let far_task = task("far").await;
    let far = Member::start(Protocol::Http, &[far_task.ready()]).await;
    let near = Fixture::start().await;
    let address = near.publish(Protocol::Http, &[own_task.ready(), far.backend()]).await;
    let load = Load::start(address, &[GET, POST]);
    for _ in 0..20 {
        until(async || far.gateway.in_flight("far").await > 0).await;
        far.set(&[far_task.draining()]).await;
        until(async || far.gateway.in_flight("far").await == 0).await;
        let before = requests(&near).await;
        until(async || requests(&near).await > before + 100).await;
        far.set(&[far_task.ready()]).await;
    }
    let (failures, longest) = load.finish().await;
    println!("longest {longest:?}");
    assert_eq!(failures, Vec::<String>::new());
}

#[tokio::test]
async fn request_waits_until_the_only_member_is_ready() {
    let far = Member::start(Protocol::Http, &[]).await;
    let near = Fixture::start().await;
    let address = near.publish(Protocol::Http, &[far.backend()]).await;
    let waiting = tokio::spawn(async move { Browser::new(address).ask(POST).await.unwrap() });
    tokio::task::yield_now().await;
    let task = task("late").await;
    far.set(&[task.ready()]).await;
    assert_eq!(waiting.await.unwrap(), (200, "late".to_owned()));
}
