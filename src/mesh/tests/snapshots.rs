//! Tests of a machine that resumes from a memory snapshot while an attacker records its traffic.

use super::*;
use crate::Mesh;

const KNOWN: &[u8] = b"a text that all can know";
const PASSWORD: &[u8] = b"correct horse battery 42";

/// Returns a simulation as restored from a snapshot. The simulation is deterministic, so each call
/// restores the same memory.
fn resume() -> NetworkSimulation {
    let mut sim = NetworkSimulation::running(2, 7);
    sim.run(seconds(1));
    assert!(delivers(&mut sim, 0, 1));
    sim
}

/// Returns the datagrams on the wire while the first machine sends `text`, which must arrive.
fn listen(mut sim: NetworkSimulation, text: &[u8]) -> Vec<Vec<u8>> {
    sim.capture = Some(Vec::new());
    let now = sim.now;
    let to = sim.machines[1].id;
    for _ in 0..40 {
        sim.with_mesh(0, |mesh| mesh.send(now, to, AgentProtocol::Stream, text)).unwrap();
    }
    sim.run(seconds(1));
    let is_text = |output: &MeshOutput| matches!(output, MeshOutput::Deliver { payload, .. } if payload == text);
    assert_eq!(sim.count_outputs(1, is_text), 40);
    sim.capture.unwrap().into_iter().map(|sent| sent.datagram).collect()
}

/// Returns whether two runs reuse a key and nonce. Two texts under one key and nonce differ on the
/// wire exactly as they do in the clear.
fn reveals_password(resume: impl Fn(bool) -> NetworkSimulation) -> bool {
    let xor = |left: &[u8], right: &[u8]| -> Vec<u8> {
        left.iter().zip(right).map(|(left, right)| left ^ right).collect()
    };
    let first = listen(resume(false), KNOWN);
    let second = listen(resume(true), PASSWORD);
    let difference = xor(KNOWN, PASSWORD);
    let mut pairs = first.iter().flat_map(|left| second.iter().map(|right| xor(left, right)));
    pairs.any(|pair| pair.windows(difference.len()).any(|part| part == difference))
}

#[test]
fn resumed_snapshot_reveals_nothing_once_its_keys_are_renewed() {
    assert!(reveals_password(|_| resume()), "the experiment finds repeated nonces");
    assert!(!reveals_password(|is_second| {
        let mut sim = resume();
        if is_second {
            let now = sim.now;
            sim.with_mesh(0, |mesh| mesh.reset_sessions_and_reseed(now, [1; 32]));
            sim.set_peers(0, sim.peers(|_| true));
            sim.run(seconds(1));
            assert!(delivers(&mut sim, 0, 1) && delivers(&mut sim, 1, 0));
        }
        sim
    }));
}

#[test]
fn handshakes_of_a_resumed_snapshot_have_new_keys() {
    let after_handshakes = |entropy: fn() -> Option<[u8; 32]>| {
        let mut sim = resume();
        let mesh = &mut sim.machines[0].mesh;
        *mesh = mesh.take().map(|mesh| Mesh::with_entropy(mesh, entropy));
        sim.run(sim.settings.reject_after * 2);
        assert!(delivers(&mut sim, 0, 1));
        sim
    };
    assert!(reveals_password(|_| after_handshakes(|| None)), "the memory alone repeats them");
    assert!(!reveals_password(|is_second| {
        after_handshakes(if is_second { || Some([2; 32]) } else { || Some([1; 32]) })
    }));
}
