//! Tests of echo requests in simulated networks.

use std::time::Duration;

use super::*;
use crate::fixture::{cluster, key};
use crate::sim::{NetworkSimulation, seconds};

/// Returns a simulation of `count` machines in a row.
fn chain(count: usize, seed: u8) -> NetworkSimulation {
    let mut sim = NetworkSimulation::running(count, seed);
    for one in 0..count {
        for other in one + 2..count {
            sim.cut(one, other);
        }
    }
    let all: Vec<usize> = (0..count).collect();
    sim.run_until(seconds(15), |sim| sim.is_connected(&all));
    sim
}

fn send_echo(
    sim: &mut NetworkSimulation,
    from: usize,
    to: usize,
    ttl: u8,
) -> Result<EchoToken, SendError> {
    let now = sim.now;
    let id = key(to).node_id();
    sim.with_mesh(from, |mesh| mesh.send_echo_request(now, id, ttl))
}

#[derive(Debug, PartialEq)]
struct EchoResponse {
    /// The index of the machine that responded.
    responder: usize,
    is_end: bool,
    hops: u8,
    rtt: Duration,
}

/// Returns the response that machine `from` has received to the request `request`.
fn response(sim: &NetworkSimulation, from: usize, request: EchoToken) -> Option<EchoResponse> {
    sim.machines[from].outputs.iter().find_map(|output| match output {
        MeshOutput::EchoReplyReceived { token, by, is_end, hops, rtt } if *token == request => {
            let responder = sim.machines.iter().position(|machine| machine.id == *by)?;
            Some(EchoResponse { responder, is_end: *is_end, hops: *hops, rtt: *rtt })
        }
        _ => None,
    })
}

#[test]
fn echo_request_gets_a_reply_from_the_hop_where_its_ttl_expires() {
    let mut sim = chain(5, 40);
    for (ttl, who) in [(1, 1), (2, 2), (3, 3), (4, 4), (ECHO_TTL_MAX, 4)] {
        let token = send_echo(&mut sim, 0, 4, ttl).unwrap();
        sim.run(seconds(1));
        let EchoResponse { responder, is_end, hops, rtt } = response(&sim, 0, token).unwrap();
        assert_eq!((responder, is_end, usize::from(hops)), (who, who == 4, who), "ttl {ttl}");
        // A hop takes 1.0 to 1.1 ms each way.
        let hops = u32::try_from(2 * who).unwrap();
        let expected_rtt = Duration::from_micros(1_000) * hops..Duration::from_micros(1_101) * hops;
        assert!(expected_rtt.contains(&rtt), "ttl {ttl}: {rtt:?}");
    }
}

#[test]
fn echo_request_that_cannot_be_sent_reports_the_reason() {
    let mut sim = NetworkSimulation::running(3, 41);
    sim.cut(0, 1);
    sim.cut(1, 2);
    sim.run(seconds(5));
    let id = |index: usize| key(index).node_id();
    assert_eq!(send_echo(&mut sim, 0, 0, 9), Err(SendError::ToItself));
    assert_eq!(send_echo(&mut sim, 0, 1, 9), Err(SendError::NoRoute(id(1))));
    assert_eq!(send_echo(&mut sim, 0, 7, 9), Err(SendError::Unknown(id(7))));
    // These requests get no response, because the path is broken.
    sim.cut(0, 2);
    for _ in 0..1_024 {
        send_echo(&mut sim, 0, 2, 9).unwrap();
    }
    assert_eq!(send_echo(&mut sim, 0, 2, 9), Err(SendError::QueueFull(id(2))));
}

#[test]
fn echo_replies_are_rate_limited() {
    let mut sim = NetworkSimulation::running(2, 42);
    sim.run(seconds(2));
    let tokens: Vec<_> = (0..300).map(|_| send_echo(&mut sim, 0, 1, 9).unwrap()).collect();
    sim.run(Duration::from_millis(500));
    // All requests arrived within a tenth of a millisecond, in which the limit allows less than one
    // more response.
    let responses = tokens.iter().filter(|token| response(&sim, 0, **token).is_some()).count();
    assert_eq!(responses, 200);
    sim.run(seconds(1));
    let token = send_echo(&mut sim, 0, 1, 9).unwrap();
    sim.run(seconds(1));
    assert!(response(&sim, 0, token).is_some());
}

/// Delivers an echo message to a machine as if it came from `source` through a neighbour.
fn inject(sim: &mut NetworkSimulation, from: usize, to: usize, payload: &[u8]) {
    let now = sim.now;
    let [source, destination] = [from, to].map(|index| key(index).node_id().address());
    let routed = RoutedPayload { ttl: 5, destination, source, protocol: PROTOCOL_ECHO, payload };
    sim.with_mesh(to, |mesh| mesh.receive_echo(now, &routed));
}

/// Sends an echo request from `from` to `to`. Returns its token and its encoded form.
fn send_request(sim: &mut NetworkSimulation, from: usize, to: usize) -> (EchoToken, Vec<u8>) {
    let token = send_echo(sim, from, to, 9).unwrap();
    let address = |index: usize| key(index).node_id().address();
    let endpoints =
        EchoEndpoints { requester: address(from), target: address(to), responder: address(to) };
    let key = shared_key(&key(from), &key(to).node_id(), cluster(0));
    (token, EchoMessage::sealed(&key, KIND_REQUEST, 9, token, endpoints).write())
}

#[test]
fn forged_echo_replies_are_ignored() {
    let mut sim = chain(3, 43);
    let (token, request) = send_request(&mut sim, 0, 2);
    let address = |index: usize| key(index).node_id().address();
    // Member 1 is on the path and knows the token. It cannot respond in the name of member 2 or
    // pretend to be the destination.
    let own = shared_key(&key(1), &key(0).node_id(), cluster(0));
    for ttl in 0..=9 {
        for kind in [KIND_RESPONSE, KIND_EXPIRED] {
            let endpoints =
                EchoEndpoints { requester: address(0), target: address(2), responder: address(2) };
            let forged = EchoMessage::sealed(&own, kind, ttl, token, endpoints).write();
            inject(&mut sim, 2, 0, &forged);
            let repeated = [&[kind, ttl], &request[2..]].concat();
            inject(&mut sim, 2, 0, &repeated);
        }
        let endpoints =
            EchoEndpoints { requester: address(0), target: address(2), responder: address(1) };
        let forged = EchoMessage::sealed(&own, KIND_RESPONSE, ttl, token, endpoints).write();
        inject(&mut sim, 1, 0, &forged);
    }
    assert_eq!(response(&sim, 0, token), None);
    // Member 1 can report that the request expired there, which is true.
    let endpoints =
        EchoEndpoints { requester: address(0), target: address(2), responder: address(1) };
    let expired = EchoMessage::sealed(&own, KIND_EXPIRED, 9, token, endpoints).write();
    inject(&mut sim, 1, 0, &expired);
    assert_eq!(
        response(&sim, 0, token).map(|response| (response.responder, response.is_end)),
        Some((1, false))
    );
}

#[test]
fn altered_echo_requests_get_no_reply() {
    let mut sim = chain(3, 44);
    let (_, request) = send_request(&mut sim, 0, 2);
    sim.run(seconds(2));
    let before = sim.sent_count;
    for index in 0..request.len() {
        let mut altered = request.clone();
        altered[index] ^= 1;
        inject(&mut sim, 0, 2, &altered);
        inject(&mut sim, 0, 2, &request[..index]);
    }
    // The unaltered request gets no response either if it comes from a non-member or from another
    // member.
    inject(&mut sim, 7, 2, &request);
    inject(&mut sim, 1, 2, &request);
    assert_eq!(sim.sent_count, before);
    inject(&mut sim, 0, 2, &request);
    assert_eq!(sim.sent_count, before + 1);
}

#[test]
fn arbitrary_echo_messages_never_panic() {
    let sim = std::sync::Mutex::new(chain(3, 45));
    bolero::check!().with_iterations(2000).with_type::<(u8, Vec<u8>)>().for_each(
        |(kind, bytes)| {
            let mut sim = sim.lock().unwrap();
            inject(&mut sim, 1, 0, bytes);
            inject(&mut sim, 1, 0, &[&[kind % 4], bytes.as_slice()].concat());
        },
    );
}
