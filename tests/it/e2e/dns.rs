//! Tests the agent's DNS server by sending queries directly to it.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use rustix::process::Signal;

use crate::e2e::services::Shop;
use crate::e2e::text;
use crate::support::load::free_port;
use crate::support::sandbox::CONVERGENCE_LIMIT;
use crate::support::wait::wait_until;

/// Sends one query, and returns the response. Returns `Err` if there is no response.
pub(super) fn ask(server: SocketAddr, name: &str, kind: RecordType) -> Result<Message, String> {
    let mut message = Message::query();
    message.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
    socket.connect(server).unwrap();
    socket.send(&message.to_vec().unwrap()).map_err(|error| error.to_string())?;
    let mut buffer = [0u8; 4096];
    let length = socket.recv(&mut buffer).map_err(|error| error.to_string())?;
    Ok(Message::from_vec(&buffer[..length]).unwrap())
}

/// Returns the data of each record in the answer section as text.
pub(super) fn data(message: &Message) -> Vec<String> {
    message.answers.iter().map(|record| record.data.to_string()).collect()
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn agent_dns_resolves_the_names_of_current_members() {
    let shop = Shop::new(2);
    let sandbox = &shop.sandbox;
    let members = shop.sandbox.members();
    let server = SocketAddr::from((Ipv4Addr::LOCALHOST, free_port()));
    let config = format!("{{\"dns\": {{\"enabled\": \"on\", \"listen\": \"{server}\"}}}}");
    let home = sandbox.machine("local-1");
    fs::write(home.join("mutable_config.json"), config).unwrap();
    sandbox.agent("local-1", "run").unwrap().signal(Signal::KILL);
    let aaaa = RecordType::AAAA;
    wait_until(CONVERGENCE_LIMIT, "an answer to local-2's name", || {
        let response = ask(server, "local-2.raptor.", aaaa)?;
        if data(&response) == [text(&members[1]["address"])] {
            Ok(())
        } else {
            Err(format!("{response:?}"))
        }
    });
    let own = ask(server, "Local-1.DEFAULT.raptor.", aaaa).unwrap();
    assert_eq!(data(&own), [text(&members[0]["address"])]);
    let address: std::net::Ipv6Addr = text(&members[1]["address"]).parse().unwrap();
    let reverse = Name::from(std::net::IpAddr::from(address)).to_string();
    let pointer = ask(server, &reverse, RecordType::PTR).unwrap();
    assert_eq!(data(&pointer), ["local-2.raptor."]);
    shop.write_web("one", 1, "");
    shop.deploy(&[]).success();
    wait_until(CONVERGENCE_LIMIT, "the name of the service", || {
        let response = ask(server, "web.shop.svc.raptor.", RecordType::A)?;
        if data(&response) == ["127.0.0.1"] { Ok(()) } else { Err(format!("{response:?}")) }
    });
    for (name, code) in [
        ("db.shop.svc.raptor.", ResponseCode::NXDomain),
        ("local-9.raptor.", ResponseCode::NXDomain),
        ("local-1.other.raptor.", ResponseCode::NXDomain),
        ("example.org.", ResponseCode::Refused),
    ] {
        let response = ask(server, name, aaaa).unwrap();
        assert_eq!(response.metadata.response_code, code, "{name}");
    }
    let status = sandbox.raptor_at("local-1", ["status", "-o", "json"]).run().stdout_json();
    assert!(text(&status["names"]).starts_with(&server.to_string()), "{status}");
    let other = sandbox.raptor_at("local-2", ["status"]).run();
    let line = "names     off: local members need no DNS names (setting dns.enabled)\n";
    assert!(other.stdout.contains(line), "{other:?}");

    sandbox.raptor(["evict", "local-2", "--yes"]).success();
    wait_until(CONVERGENCE_LIMIT, "no such name", || {
        let response = ask(server, "local-2.raptor.", aaaa)?;
        let code = response.metadata.response_code;
        if code == ResponseCode::NXDomain { Ok(()) } else { Err(format!("{response:?}")) }
    });
}
