//! Tests that a task gets no more traffic once its data has a new owner or its member is evicted,
//! although its own member never says so.

use std::net::SocketAddr;

use raptor_model::gateway::{Protocol, RoutingTablePart, VolumeOwner};
use raptor_model::identity::testing::key;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::tests::fixture::{Fixture, TIMEOUT, Task, part};

/// Starts a task that sends `response` after the first bytes of a request, and then keeps the
/// connection open.
async fn task(name: &'static str, response: &'static str) -> Task {
    Task::new(name, move |mut stream| async move {
        let _ = stream.read_u8().await;
        let _ = stream.write_all(format!("{response}{name}").as_bytes()).await;
        let _ = stream.read_to_end(&mut Vec::new()).await;
    })
    .await
}

/// Returns the part of member number `member`, which owns the volume of `task` since the epoch of
/// the same number.
fn part_of_owner(member: u64, protocol: Protocol, task: &Task) -> RoutingTablePart {
    let owner = VolumeOwner {
        app_created_at: None,
        epoch: member,
        generation: String::new(),
        member: key(member).node_id(),
    };
    let mut part = part(protocol, None, &[task.ready()]);
    part.ownership.volumes.insert("shop/data".to_owned(), owner);
    part.ownership.task_volumes.insert(task.name.clone(), ["shop/data".to_owned()].into());
    part
}

async fn put(gateway: &Fixture, member: u64, part: RoutingTablePart) -> SocketAddr {
    gateway.put(&key(member).node_id().to_string(), part).await[0].address.unwrap()
}

/// Sends a request, and returns the open connection with the name of the task that has responded.
async fn connect(address: SocketAddr, headers: &str) -> (TcpStream, &'static str) {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let request = format!("GET / HTTP/1.1\r\nhost: a\r\n{headers}\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();

    let mut response = Vec::new();
    loop {
        response.push(timeout(TIMEOUT, stream.read_u8()).await.unwrap().unwrap());
        let name = ["old", "new"].into_iter().find(|name| response.ends_with(name.as_bytes()));
        if let Some(name) = name {
            return (stream, name);
        }
    }
}

#[tokio::test]
async fn superseded_task_loses_its_open_connections_and_gets_no_new_ones() {
    let upgrade = "connection: upgrade\r\nupgrade: websocket\r\n";
    let kinds = [
        (Protocol::Tcp, "", ""),
        (Protocol::Http, "", "HTTP/1.1 200 OK\r\ncontent-length: 999\r\n\r\n"),
        (
            Protocol::Http,
            upgrade,
            "HTTP/1.1 101 x\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n",
        ),
    ];
    for (protocol, headers, response) in kinds {
        for is_evicted in [false, true] {
            let mut gateway = Fixture::start().await;
            let old = task("old", response).await;
            let new = task("new", response).await;
            let address = put(&gateway, 1, part_of_owner(1, protocol, &old)).await;
            let (mut open, name) = connect(address, headers).await;
            assert_eq!(name, "old");

            let mut survivor = part_of_owner(2, protocol, &new);
            if is_evicted {
                survivor.ownership.volumes.clear();
                survivor.ownership.task_volumes.clear();
                survivor.ownership.evicted.insert(key(1).node_id());
            }
            assert_eq!(put(&gateway, 2, survivor).await, address);
            let closed = timeout(TIMEOUT, open.read_u8()).await.expect("it is still open");
            assert!(closed.is_err(), "{protocol:?} {headers}");

            // The saved table must not bring the task back either.
            gateway.restart(address).await;
            let reports = gateway.client.status().await.unwrap();
            assert!(reports.backends.iter().all(|backend| backend.task == "new"), "{reports:?}");
            for _ in 0..4 {
                assert_eq!(connect(reports.routes[0].listener, headers).await.1, "new");
            }
        }
    }
}
