//! Checks the bytes that fixed keys must produce, in this and any other implementation, against
//! `tests/vectors`.

use data_encoding::HEXLOWER;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use raptor_model::SecretKey;
use serde_json::{Value, json};

use super::*;
use crate::cookie;
use crate::data_plane::e2e_session::Suites;
use crate::fixture::{cluster, key};
use crate::handshake::{HandshakePurpose, Handshaker, LINK_PROLOGUE, SESSION_PROLOGUE, mac_key};
use crate::peer_sessions::SessionMessage;
use crate::session::Session;
use crate::wire::{Frame, write_challenge};

const BOOTS: [u64; 2] = [0x0102_0304_0506_0708, 0x1112_1314_1516_1718];
const TIMESTAMP: u64 = 1_795_246_200_250;
const INDICES: [u32; 2] = [0xa1a2_a3a4, 0xb1b2_b3b4];

fn hex(bytes: impl AsRef<[u8]>) -> String {
    HEXLOWER.encode(bytes.as_ref())
}

fn member(key: &SecretKey) -> Value {
    let id = key.node_id();
    json!({
        "seed": hex(key.to_seed().as_slice()),
        "id": hex(id.as_bytes()),
        "address": id.address().to_string(),
        "static_secret": hex(key.to_x25519().as_slice()),
        "static_public": hex(id.to_x25519()),
    })
}

/// Returns the secret key that a handshake with this seed generates.
fn ephemeral(seed: u8) -> String {
    let mut secret = [0u8; 32];
    StdRng::from_seed([seed; 32]).fill_bytes(&mut secret);
    hex(secret)
}

/// Performs a handshake from member 0 to member 1. Returns its test vector and the initiator's
/// keys.
fn handshake(purpose: HandshakePurpose, suites: Suites) -> (Value, DirectionKeys) {
    let prologue =
        if purpose == HandshakePurpose::Session { SESSION_PROLOGUE } else { LINK_PROLOGUE };
    let seeds = if purpose == HandshakePurpose::Session { (1, 2) } else { (3, 4) };
    let side = |index| Handshaker::new(&key(index), cluster(0), prologue, suites).unwrap();
    let remote = key(1).node_id().to_x25519();
    let begun = side(0).initiate(&remote, purpose, TIMESTAMP, BOOTS[0], [seeds.0; 32]);
    let (mut initiated, first) = begun.unwrap();
    let accepted = side(1).accept(&first, [seeds.1; 32]).unwrap();
    let observed = if purpose == HandshakePurpose::Link { Some(endpoint(7).remote) } else { None };
    let seen = observed.map(|endpoint| (endpoint, TIMESTAMP + 1));
    let (_, second) = accepted.respond(BOOTS[1], seen).unwrap();
    let (keys, _) = initiated.finish(&second).unwrap();
    let (initiation, response) = if purpose == HandshakePurpose::Session {
        let initiation =
            SessionMessage::Initiation { sender: INDICES[0], noise: &first }.to_bytes();
        let sender = INDICES[1];
        let receiver = INDICES[0];
        (initiation, SessionMessage::Response { sender, receiver, noise: &second }.to_bytes())
    } else {
        let mac_key = mac_key(&key(1).node_id(), cluster(0));
        let initiation = crate::cookie::write_initiation(INDICES[0], &first, &mac_key);
        (initiation, crate::wire::write_response(INDICES[1], INDICES[0], &second))
    };
    let value = json!({
        "initiator": { "ephemeral_secret": ephemeral(seeds.0), "index": INDICES[0], "boot": BOOTS[0],
            "suites": suites.to_byte(), "timestamp": TIMESTAMP },
        "responder": { "ephemeral_secret": ephemeral(seeds.1), "index": INDICES[1], "boot": BOOTS[1],
            "suite": keys.suite as u8, "observed": observed.map(|endpoint| endpoint.to_string()),
            "clock": seen.map(|(_, clock)| clock) },
        "noise_1": hex(&first),
        "noise_2": hex(&second),
        "initiation": hex(initiation),
        "response": hex(response),
        "secret_of_initiator": hex(keys.sending.as_slice()),
        "secret_of_responder": hex(keys.receiving.as_slice()),
    });
    (value, keys)
}

/// Returns the test vector of a data packet: the third in its session, and the second on its link.
fn data_packet(suites: Suites) -> Value {
    let (handshake, session_keys) = handshake(HandshakePurpose::Session, suites);
    let (_, link_keys) = self::handshake(HandshakePurpose::Link, suites);
    let own = key(0).node_id().address();
    let peer = key(1).node_id().address();
    let ids =
        SessionIds { peer, local_index: INDICES[0], remote_index: INDICES[1], initiator: true };
    let session = E2eSession::new(session_keys.suite, &session_keys, ids, NOW).unwrap();
    let hop = HopSigner::new(&link_keys.sending, INDICES[1]);
    let payload = b"sixteen and more bytes";
    let mut datagram = Vec::new();
    for _ in 0..3 {
        datagram = vec![0; PacketEncryptor::HEADROOM];
        datagram.extend_from_slice(payload);
        datagram.resize(datagram.len() + PacketEncryptor::TAILROOM, 0);
        session.seal(own, PayloadType::Ip, &mut datagram).unwrap();
    }
    for _ in 0..2 {
        hop.sign(&mut datagram).unwrap();
    }
    json!({
        "session": handshake,
        "link_secret": hex(link_keys.sending.as_slice()),
        "hop_counter": 1,
        "session_counter": 2,
        "protocol": 3,
        "payload": hex(payload),
        "datagram": hex(&datagram),
    })
}

/// Returns the test vector for fragmenting a datagram of 600 bytes on a path that allows 500.
fn fragment() -> Value {
    let (_, keys) = handshake(HandshakePurpose::Link, Suites::ALL);
    let datagram: Vec<u8> = (0..600u16).map(|at| at.to_be_bytes()[1]).collect();
    let fragments = HopSigner::new(&keys.sending, INDICES[1]).fragment(&datagram, 500).unwrap();
    json!({
        "link_secret": hex(keys.sending.as_slice()),
        "datagram": hex(datagram),
        "fragments": fragments.iter().map(hex).collect::<Vec<_>>(),
    })
}

fn vectors() -> Value {
    let (link, keys) = handshake(HandshakePurpose::Link, Suites::ALL);
    let mut session = Session::new(&keys, INDICES[0], INDICES[1], true, NOW).unwrap();
    let transport = session.seal(&Frame::JoinAck(5)).unwrap();
    let responder = key(1).node_id();
    let salt = [5; 16];
    let first_mac = [6; 16];
    let cookie = [7; 16];
    let sealed = cookie::seal(&responder, cluster(0), &salt, &first_mac, cookie).unwrap();
    json!({
        "cluster": hex(cluster(0).as_bytes()),
        "members": [member(&key(0)), member(&key(1))],
        "link": link,
        "transport": { "counter": 0, "frame": "0800000005", "datagram": hex(transport) },
        "challenge": {
            "salt": hex(salt), "mac_of_initiation": hex(first_mac), "cookie": hex(cookie),
            "datagram": hex(write_challenge(INDICES[0], &salt, &sealed)),
            "proof_over_text_abc": hex(cookie::cookie_mac(&cookie, b"abc")),
        },
        "carried": [data_packet(Suites::PORTABLE), data_packet(Suites::ALL)],
        "fragment": fragment(),
    })
}

#[test]
fn mesh_wire_format_matches_the_recorded_test_vectors() {
    let recorded = include_str!("../../../../tests/vectors/mesh.json");
    let recorded: Value = serde_json::from_str(recorded).unwrap();
    let actual = vectors();
    assert!(recorded == actual, "{}", serde_json::to_string_pretty(&actual).unwrap());
}

/// From appendix A of the `SipHash` paper: the MAC of an empty message under the key 00 01 .. 0f.
#[test]
fn packet_mac_matches_the_siphash_reference_vector() {
    use std::hash::Hasher;

    use siphasher::sip128::Hasher128;
    let key: [u8; 16] = std::array::from_fn(|index| index.to_be_bytes()[7]);
    let mut hash = siphasher::sip128::SipHasher24::new_with_key(&key);
    hash.write(&[]);
    let expected = "a3817f04ba25a8e66df67214c7550293";
    assert_eq!(hex(hash.finish128().as_u128().to_le_bytes()), expected);
}
