//! Two gateways: requests to the one reach tasks behind the other.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use hyper::body::Incoming;
use hyper::{Request, Response};
use raptor_model::gateway::{
    Backend, BackendAddress, BackendState, MemberPort, Protocol, READY_BYTE,
};
use raptor_model::identity::testing::key;
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, copy_bidirectional};
use tokio::net::{TcpStream, UnixListener, UnixStream};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, timeout};

use crate::tests::fixture::{Browser, Fixture, TIMEOUT, Task, part, until};

const GET: &str = "GET / HTTP/1.1\r\nhost: a\r\n\r\n";
const POST: &str = "POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 2\r\n\r\nhi";

/// A member with a gateway, and the agents between it and another one.
pub(super) struct Member {
    pub(super) gateway: Fixture,
    protocol: Protocol,
    folder: TempDir,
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
        let (gateway, folder) = (Fixture::start().await, tempfile::tempdir().unwrap());
        let is_dead = watch::Sender::new(false);
        let listener = UnixListener::bind(folder.path().join("agent.sock")).unwrap();
        let address = publish(&gateway, protocol, tasks).await;
        let dies = is_dead.subscribe();
        let agent = tokio::spawn(async move {
            let mut streams = JoinSet::new();
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                streams.spawn(pass_on(stream, address, dies.clone()));
            }
        });
        Self { gateway, protocol, folder, is_dead, agent: agent.abort_handle() }
    }

    /// How another gateway sees it.
    pub(super) fn backend(&self) -> Backend {
        let (node, agent) = (key(1).node_id(), self.folder.path().join("agent.sock"));
        let port = MemberPort { node, port: "shop/web:80/http".to_owned(), agent };
        let address = BackendAddress::Member(port);
        Backend { task: node.to_string(), address, state: BackendState::Ready }
    }

    async fn set(&self, tasks: &[Backend]) {
        publish(&self.gateway, self.protocol, tasks).await;
    }
}

/// Opens the internal listener.
async fn publish(gateway: &Fixture, protocol: Protocol, tasks: &[Backend]) -> SocketAddr {
    let mut part = part(protocol, None, tasks);
    part.listeners[0].is_internal = true;
    gateway.put("far", part).await[0].address.unwrap()
}

/// Does what the agents do with a stream. A member that has died keeps its streams open and says nothing.
pub(super) async fn pass_on(
    near: UnixStream,
    address: SocketAddr,
    mut dies: watch::Receiver<bool>,
) {
    let passing = async {
        let mut near = BufReader::new(near);
        let mut line = String::new();
        while line != "\r\n" {
            line.clear();
            near.read_line(&mut line).await?;
        }
        let mut far = TcpStream::connect(address).await?;
        let is_ready = far.read_u8().await.is_ok_and(|byte| byte == READY_BYTE);
        let status = if is_ready { "101 Switching Protocols" } else { "502 Bad Gateway" };
        near.write_all(format!("HTTP/1.1 {status}\r\n\r\n").as_bytes()).await?;
        if is_ready {
            copy_bidirectional(&mut near, &mut far).await?;
        }
        io::Result::Ok(())
    };
    let dying = async { dies.wait_for(|is_dead| *is_dead).await.map(drop) };
    tokio::pin!(passing);
    tokio::select! {
        _ = &mut passing => {}
        _ = dying => std::future::pending().await,
    }
}

async fn task(name: &'static str) -> Task {
    Task::http(name, move |_| async move { Response::new(name.to_owned()) }).await
}

#[tokio::test]
async fn task_of_another_member_answers_and_hears_of_the_client() {
    let client_of = |request: Request<Incoming>| async move {
        let client = request.headers().get("x-forwarded-for").unwrap();
        Response::new(client.to_str().unwrap().to_owned())
    };
    for protocol in [Protocol::Http, Protocol::Tcp] {
        let task = Task::http("far", client_of).await;
        let far = Member::start(protocol, &[task.ready()]).await;
        let near = Fixture::start().await;
        let address = near.publish(protocol, &[far.backend()]).await;
        let mut browser = Browser::new(address);
        for _ in 0..3 {
            let request = "GET / HTTP/1.1\r\nhost: a\r\nx-forwarded-for: 9.9.9.9\r\n\r\n";
            let answer = browser.ask(request).await.unwrap();
            assert_eq!(answer, (200, "9.9.9.9, 127.0.0.1".to_owned()));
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

/// A client whose connection to a TCP port went to `far`, and which has sent nothing yet.
async fn silent_client(near: &Fixture, far: &Member) -> TcpStream {
    let address = near.publish(Protocol::Tcp, &[far.backend()]).await;
    let client = TcpStream::connect(address).await.unwrap();
    until(async || far.gateway.open("far").await == 1).await;
    client
}

#[tokio::test]
async fn late_request_on_a_tcp_port_is_sent_again_when_its_member_falls_silent() {
    let (own_task, far_task) = (task("own").await, task("far").await);
    let far = Member::start(Protocol::Tcp, &[far_task.ready()]).await;
    let near = Fixture::start().await;
    let mut browser = Browser::on(silent_client(&near, &far).await);
    assert_eq!(browser.ask(GET).await.unwrap(), (200, "far".to_owned()));
    far.is_dead.send_replace(true);
    near.publish(Protocol::Tcp, &[own_task.ready(), far.backend()]).await;
    assert_eq!(browser.ask(GET).await.unwrap(), (200, "own".to_owned()));
}

#[tokio::test]
async fn silent_connection_moves_when_its_member_drains_or_dies() {
    for does_die in [false, true] {
        let (own_task, far_task) = (task("own").await, task("far").await);
        let far = Member::start(Protocol::Tcp, &[far_task.ready()]).await;
        let near = Fixture::start().await;
        let client = silent_client(&near, &far).await;
        let state = if does_die { BackendState::Ready } else { BackendState::Draining };
        let backends = [own_task.ready(), Backend { state, ..far.backend() }];
        let mut part = part(Protocol::Tcp, None, &backends);
        if does_die {
            far.is_dead.send_replace(true);
            part.dead.insert(key(1).node_id());
        }
        near.put("member", part).await;
        until(async || near.open("own").await == 1).await;
        assert_eq!(Browser::on(client).ask(POST).await.unwrap(), (200, "own".to_owned()));
    }
}

/// Sends requests on many connections until it is told to stop. Returns the failures, and the longest time.
pub(super) struct Load {
    clients: JoinSet<(Vec<String>, Duration)>,
    stop: watch::Sender<bool>,
}

impl Load {
    pub(super) fn start(address: SocketAddr, requests: &'static [&'static str]) -> Self {
        let (mut clients, stop) = (JoinSet::new(), watch::Sender::new(false));
        for _ in 0..30 {
            let stop = stop.subscribe();
            clients.spawn(async move {
                let (mut browser, mut failures) = (Browser::new(address), Vec::new());
                let mut longest = Duration::ZERO;
                for request in requests.iter().cycle() {
                    if *stop.borrow() {
                        break;
                    }
                    let started = Instant::now();
                    let answer = browser.ask(request).await;
                    longest = longest.max(started.elapsed());
                    if !matches!(answer, Ok((200, _))) {
                        failures.push(format!("{answer:?}"));
                    }
                }
                (failures, longest)
            });
        }
        Self { clients, stop }
    }

    pub(super) async fn finish(self) -> (Vec<String>, Duration) {
        self.stop.send_replace(true);
        let (mut failures, mut longest) = (Vec::new(), Duration::ZERO);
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_that_dies_under_load_fails_no_get_and_delays_none_for_long() {
    let (own_task, far_task) = (task("own").await, task("far").await);
    let far = Member::start(Protocol::Http, &[far_task.ready()]).await;
    let near = Fixture::start().await;
    let address = near.publish(Protocol::Http, &[own_task.ready(), far.backend()]).await;
    let load = Load::start(address, &[GET]);
    until(async || near.open(&far.backend().task).await > 0).await;
    far.is_dead.send_replace(true);
    // Long enough for the member to be tried again.
    let died = Instant::now();
    until(async || died.elapsed() > Duration::from_secs(3)).await;
    let (failures, longest) = load.finish().await;
    println!("longest {longest:?}");
    assert_eq!(failures, Vec::<String>::new());
    // It is 0.7 s on an idle computer.
    assert!(longest < Duration::from_secs(2), "{longest:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_whose_tasks_drain_under_load_fails_no_request() {
    let (own_task, far_task) = (task("own").await, task("far").await);
    let far = Member::start(Protocol::Http, &[far_task.ready()]).await;
    let near = Fixture::start().await;
    let address = near.publish(Protocol::Http, &[own_task.ready(), far.backend()]).await;
    let load = Load::start(address, &[GET, POST]);
    for _ in 0..20 {
        until(async || far.gateway.open("far").await > 0).await;
        far.set(&[far_task.draining()]).await;
        until(async || far.gateway.open("far").await == 0).await;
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
