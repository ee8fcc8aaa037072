//! Tests `balance: hash` with two members. The first has the slots 1 and 2, and the second has
//! slot 3.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::net::SocketAddr;
use std::time::Duration;

use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::client::conn::{http1, http2 as client_http2};
use hyper::server::conn::http2 as server_http2;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use raptor_model::gateway::{
    Backend, BackendAddress, BackendState, HashBalancing, HashReplica, MemberPort, Protocol,
    RoutingTablePart,
};
use raptor_model::identity::testing::key;
use raptor_model::{HashKey, NodeId};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream, UnixListener};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::client_address::Client;
use crate::hashing::tests::upstream;
use crate::hashing::{hash, replica_sort_key};
use crate::peer::{self, Hello, HelloReply, PeerRequest, PeerResponse};
use crate::picker::Picker;
use crate::tests::fixture::{Browser, Fixture, Task, part, until};
use crate::tests::members::{Load, pass_on, requests};

const KEYS: usize = 60;

/// A pseudo slot that stands for all tasks of a member.
const ALL: u32 = 0;

struct Cluster {
    key: HashKey,
    gateways: [Fixture; 2],
    /// The address at which visitors reach each gateway.
    entries: Vec<SocketAddr>,
    /// The member of each slot, and its ready task.
    slots: BTreeMap<u32, (usize, Option<Backend>)>,
    /// A switch that makes the agents stop forwarding, as in a network partition.
    is_cut: watch::Sender<bool>,
    agents: JoinSet<()>,
}

fn node(member: usize) -> NodeId {
    [key(1), key(2)][member].node_id()
}

impl Cluster {
    async fn start(key: &str, tasks: &[(usize, &Task)]) -> Self {
        let mut cluster = Self {
            key: key.parse().unwrap(),
            gateways: [Fixture::start().await, Fixture::start().await],
            entries: Vec::new(),
            slots: (1..).zip(tasks.iter().map(|(at, task)| (*at, Some(task.ready())))).collect(),
            is_cut: watch::Sender::new(false),
            agents: JoinSet::new(),
        };
        for member in 0..2 {
            let reports = cluster.gateways[member].put("member", cluster.part(member)).await;
            cluster.entries.push(reports[0].address.unwrap());
            let gateway = &cluster.gateways[member];
            let listener = UnixListener::bind(gateway.directory.path().join("agent.sock")).unwrap();
            let client = gateway.client.clone();
            let is_cut = cluster.is_cut.subscribe();
            cluster.agents.spawn(async move {
                let mut streams = JoinSet::new();
                loop {
                    let (stream, _) = listener.accept().await.unwrap();
                    streams.spawn(pass_on(stream, client.clone(), is_cut.clone()));
                }
            });
        }
        cluster
    }

    fn far(&self, member: usize, slot: u32) -> Backend {
        let node = node(member);
        let port = slot.to_string();
        let agent = self.gateways[member].directory.path().join("agent.sock");
        let address = BackendAddress::Member(MemberPort { node, port, agent });
        Backend { task: node.to_string(), address, state: BackendState::Ready }
    }

    /// Returns the part that the agent of member `me` publishes. That agent does not know which
    /// tasks of the other member are ready.
    fn part(&self, me: usize) -> RoutingTablePart {
        let internal = |slot: u32, backends: &[Backend]| {
            let mut listener = part(Protocol::Http, None, backends).listeners.remove(0);
            listener.name = slot.to_string();
            listener.is_internal = true;
            listener
        };
        let mut own = Vec::new();
        let mut replicas = Vec::new();
        let mut listeners = Vec::new();
        for (slot, (member, task)) in &self.slots {
            let backend = if *member == me {
                own.extend(task.clone());
                listeners.push(internal(*slot, task.as_slice()));
                task.clone()
            } else {
                Some(self.far(*member, *slot))
            };
            let name = slot.to_string();
            let node = node(*member);
            if let Some(backend) = backend {
                replicas.push(HashReplica { name, node, backend });
            }
        }
        listeners.push(internal(ALL, &own));
        own.push(self.far(1 - me, ALL));
        let mut part = part(Protocol::Http, None, &own);
        part.listeners[0].routes[0].hashing =
            Some(HashBalancing { key: self.key.clone(), replicas });
        part.listeners.extend(listeners);
        part.trusted_proxies = vec!["127.0.0.0/8".parse().unwrap()];
        part
    }

    /// Replaces the task of `slot`. Only the gateway of the task's own member is told.
    async fn set(&mut self, slot: u32, task: Option<&Task>) {
        let (member, backend) = self.slots.get_mut(&slot).unwrap();
        *backend = task.map(Task::ready);
        let member = *member;
        self.gateways[member].put("member", self.part(member)).await;
    }

    /// Waits until both gateways send each path to its best-ranked slot among `slots`. No request
    /// may fail meanwhile.
    async fn wait_for_owners(&self, slots: &[u32]) {
        until(async || {
            let mut is_right = true;
            for entry in &self.entries {
                let mut browser = Browser::new(*entry);
                for path in (0..KEYS).map(|number| format!("/{number}")) {
                    let request = format!("GET {path}?{entry} HTTP/1.1\r\nhost: a\r\n\r\n");
                    let (status, name) = browser.ask(&request).await.unwrap();
                    assert_eq!(status, 200);
                    is_right &= name.starts_with(&owner(&path, slots));
                }
            }
            is_right
        })
        .await;
    }
}

fn owner(key: &str, slots: &[u32]) -> String {
    let names = slots.iter().map(u32::to_string);
    let node = node(0);
    names
        .min_by_key(|name| replica_sort_key(hash(key.as_bytes()), hash(name.as_bytes()), node))
        .unwrap()
}

async fn task(name: &'static str) -> Task {
    Task::http(name, move |request: Request<Incoming>| async move {
        let _ = request.into_body().collect().await;
        Response::new(name.to_owned())
    })
    .await
}

#[tokio::test]
async fn keys_of_a_dead_task_go_to_the_same_heirs_from_both_members_and_come_back() {
    let one = task("1").await;
    let two = task("2").await;
    let three = task("3").await;
    let mut cluster = Cluster::start("path", &[(0, &one), (0, &two), (1, &three)]).await;
    cluster.wait_for_owners(&[1, 2, 3]).await;
    // The keys move before the task's agent notices its death, and stay moved afterwards.
    drop(two);
    cluster.wait_for_owners(&[1, 3]).await;
    cluster.set(2, None).await;
    cluster.wait_for_owners(&[1, 3]).await;
    let next = task("2 again").await;
    cluster.set(2, Some(&next)).await;
    cluster.wait_for_owners(&[1, 2, 3]).await;
    drop(cluster);

    // The waiting above hides where a request goes that hits the dead task, and a new task took its
    // place. So test the picker directly, with a paused clock.
    tokio::time::pause();
    for path in (0..KEYS).map(|number| format!("/{number}")) {
        let upstream = upstream(&[1, 2, 3]);
        let request = Some(hash(path.as_bytes()));
        let mut picker = Picker::new(&upstream, request, Instant::now(), None);
        let dead = picker.next().await.unwrap();
        picker.record_failure(dead.target(), false);
        let rest: Vec<u32> =
            (1..=3_u32).filter(|slot| dead.target().task.parse::<u32>() != Ok(*slot)).collect();
        assert_eq!(picker.next().await.unwrap().target().task, owner(&path, &rest));
        tokio::time::advance(Duration::from_secs(10)).await;
        let later = Picker::new(&upstream, request, Instant::now(), None).next().await.unwrap();
        assert_eq!(later.target().task, dead.target().task);
    }
}

#[tokio::test]
async fn client_keeps_its_task_whichever_member_it_asks_also_behind_a_trusted_proxy() {
    let one = task("1").await;
    let two = task("2").await;
    let three = task("3").await;
    let cluster = Cluster::start("client", &[(0, &one), (0, &two), (1, &three)]).await;
    until(async || {
        let mut is_right = true;
        for last in 2..20 {
            let client = SocketAddr::from(([127, 0, 0, last], 0));
            let (key, header) = match last % 2 {
                0 => (client.ip().to_string(), String::new()),
                _ => {
                    (format!("9.9.9.{last}"), format!("x-forwarded-for: 6.6.6.6, 9.9.9.{last}\r\n"))
                }
            };
            let request = format!("GET / HTTP/1.1\r\nhost: a\r\n{header}connection: close\r\n\r\n");
            for entry in &cluster.entries {
                let socket = TcpSocket::new_v4().unwrap();
                socket.bind(client).unwrap();
                let mut stream = socket.connect(*entry).await.unwrap();
                let mut response = String::new();
                stream.write_all(request.as_bytes()).await.unwrap();
                stream.read_to_string(&mut response).await.unwrap();
                is_right &= response.ends_with(&owner(&key, &[1, 2, 3]));
            }
        }
        is_right
    })
    .await;
}

#[tokio::test]
async fn requests_without_the_key_are_spread() {
    let one = task("1").await;
    let two = task("2").await;
    let three = task("3").await;
    let cluster = Cluster::start("cookie:id", &[(0, &one), (0, &two), (1, &three)]).await;
    let mut browser = Browser::new(cluster.entries[0]);
    let mut names = BTreeSet::new();
    until(async || {
        names.insert(browser.ask("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await.unwrap().1);
        names.contains("1") && names.contains("2")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_that_drain_under_load_fail_no_request_however_long() {
    let tasks = [task("1").await, task("2").await, task("3").await];
    let mut cluster =
        Cluster::start("path", &[(0, &tasks[0]), (0, &tasks[1]), (1, &tasks[2])]).await;
    let mut texts = Vec::new();
    for (number, length) in (0..18).zip([0, 2, 20_000].into_iter().cycle()) {
        let head =
            format!("POST /{number} HTTP/1.1\r\nhost: a\r\ncontent-length: {length}\r\n\r\n");
        texts.push(&*(head + &"x".repeat(length)).leak());
    }
    let load = Load::start(cluster.entries[1], texts.leak());
    for (slot, task) in [(1, &tasks[0]), (2, &tasks[1]), (1, &tasks[0]), (2, &tasks[1])] {
        let before = requests(&cluster.gateways[1]).await;
        until(async || cluster.gateways[0].in_flight(&task.name).await > 0).await;
        cluster.set(slot, None).await;
        until(async || cluster.gateways[0].in_flight(&task.name).await == 0).await;
        until(async || requests(&cluster.gateways[1]).await > before + 100).await;
        cluster.set(slot, Some(task)).await;
    }
    assert_eq!(load.finish().await.0, Vec::<String>::new());
}

#[tokio::test]
async fn member_that_said_ready_takes_one_request_and_then_sends_the_others_away() {
    let task = task("1").await;
    let gateway = Fixture::start().await;
    let mut internal = part(Protocol::Http, None, &[task.ready()]);
    internal.listeners[0].is_internal = true;
    gateway.put("member", internal.clone()).await;
    let mut stream = gateway.client.connect_peer("member".to_owned(), None).await.unwrap();
    let request = PeerRequest::Connect { port: "shop/web:80".to_owned(), client: Client::GATEWAY };
    peer::send(&mut stream, &Hello { token: None, request }).await.unwrap();
    assert_eq!(peer::receive::<HelloReply>(&mut stream).await.unwrap().answer, PeerResponse::Ready);
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.unwrap();
    tokio::spawn(connection);
    let mut ask = async || {
        sender.ready().await.unwrap();
        let request = hyper::Request::get("/").header("host", "a").body(String::new()).unwrap();
        let response = sender.send_request(request).await.unwrap();
        let status = response.status().as_u16();
        response.into_body().collect().await.unwrap();
        status
    };
    internal.listeners[0].routes[0].backends = vec![task.draining()];
    gateway.put("member", internal).await;
    assert_eq!(gateway.in_flight("1").await, 1, "it must not be stopped yet");
    assert_eq!([ask().await, ask().await], [200, 421]);
    gateway.put("member", RoutingTablePart::default()).await;
    assert_eq!(ask().await, 421);
}

#[tokio::test]
async fn silent_member_with_many_replicas_does_not_hold_a_request_for_ever() {
    let own = task("own").await;
    let far = task("far").await;
    let mut tasks = vec![(0, &own)];
    tasks.extend([(1, &far); 99]);
    let cluster = Cluster::start("path", &tasks).await;
    cluster.is_cut.send_replace(true);
    // Use the path for which the local task ranks lowest.
    let local_rank = |path: &String| replica_sort_key(hash(path.as_bytes()), hash(b"1"), node(0));
    let path = (0..KEYS).map(|number| format!("/{number}")).max_by_key(local_rank).unwrap();
    let request = format!("GET {path} HTTP/1.1\r\nhost: a\r\n\r\n");
    let response = Browser::new(cluster.entries[0]).ask(&request).await.unwrap();
    assert_eq!(response, (200, "own".to_owned()));
}

async fn grpc_task(name: &'static str) -> Task {
    Task::new(name, move |stream| async move {
        let service = service_fn(move |request: Request<Incoming>| async move {
            let _ = request.into_body().collect().await;
            Ok::<_, Infallible>(Response::new(name.to_owned()))
        });
        let builder = server_http2::Builder::new(TokioExecutor::new());
        let _ = builder.serve_connection(TokioIo::new(stream), service).await;
    })
    .await
}

#[tokio::test]
async fn grpc_call_for_a_replica_that_has_drained_goes_to_the_next() {
    let one = grpc_task("1").await;
    let two = grpc_task("2").await;
    let mut cluster = Cluster::start("header:user", &[(0, &one), (0, &two)]).await;
    let stream = TokioIo::new(TcpStream::connect(cluster.entries[1]).await.unwrap());
    let builder = client_http2::Builder::new(TokioExecutor::new());
    let (mut sender, connection) = builder.handshake(stream).await.unwrap();
    tokio::spawn(connection);
    let mut call = async || {
        let request = Request::post("http://a/x.Y/Z").header("content-type", "application/grpc");
        let request = request.header("user", "ann").body("x".repeat(20_000)).unwrap();
        let response = sender.send_request(request).await.unwrap();
        assert_eq!(response.status(), 200);
        response.into_body().collect().await.unwrap().to_bytes()
    };
    let first = owner("ann", &[1, 2]);
    until(async || call().await == first).await;
    cluster.set(first.parse().unwrap(), None).await;
    assert_ne!(call().await, first);
}
