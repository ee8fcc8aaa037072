//! Tests with random bytes and modified valid messages.

use super::*;

#[test]
fn arbitrary_datagrams_are_dropped_without_a_reply() {
    let mut sim = NetworkSimulation::running(2, 40);
    sim.run(seconds(2));
    let mesh = sim.machines[0].mesh.take().unwrap();
    let mesh = std::sync::Mutex::new(mesh);
    let now = sim.now;
    let source = sim.machines[1].endpoint;
    bolero::check!().with_iterations(2000).for_each(|bytes: &[u8]| {
        let mut mesh = mesh.lock().unwrap();
        mesh.handle_datagram(now, source, &mut bytes.to_vec());
        assert_eq!(mesh.poll_output(), None);
    });
}

#[test]
fn altered_copies_of_valid_datagrams_are_dropped() {
    let mut sim = NetworkSimulation::new(3, 41);
    sim.capture = Some(Vec::new());
    for index in 0..3 {
        sim.start(index);
    }
    sim.run(seconds(3));
    let captured = sim.capture.take().unwrap();
    let to_first: Vec<SentDatagram> =
        captured.into_iter().filter(|sent| sent.destination == sim.machines[0].endpoint).collect();
    let mesh = std::sync::Mutex::new(sim.machines[0].mesh.take().unwrap());
    let now = sim.now;
    bolero::check!().with_iterations(2000).with_type::<(usize, usize, u8, bool)>().for_each(
        |(pick, offset, bits, cut)| {
            let mut sent = to_first[pick % to_first.len()].clone();
            let offset = offset % sent.datagram.len();
            if *cut {
                sent.datagram.truncate(offset);
            } else {
                sent.datagram[offset] ^= bits;
            }
            let mut mesh = mesh.lock().unwrap();
            mesh.handle_datagram(now, sent.source, &mut sent.datagram);
            assert_eq!(mesh.poll_output(), None);
        },
    );
}

/// These frames are validly encrypted. Whatever a member with a valid key sends, nothing panics,
/// and the memory that it can use is bounded.
#[test]
fn arbitrary_frames_from_a_neighbour_never_panic() {
    let mut sim = NetworkSimulation::running(3, 42);
    sim.run(seconds(2));
    let first = sim.machines[0].id.address();
    let second = sim.machines[1].id.address();
    let now = sim.now;
    let mut machines = sim.machines.into_iter().filter_map(|machine| machine.mesh);
    let meshes = std::sync::Mutex::new((machines.next().unwrap(), machines.next().unwrap()));
    let endpoint: std::net::SocketAddr = "10.0.0.2:4863".parse().unwrap();
    bolero::check!().with_iterations(2000).with_type::<(u8, Vec<u8>)>().for_each(
        |(kind, bytes)| {
            let mut meshes = meshes.lock().unwrap();
            let (receiver, sender) = &mut *meshes;
            let mut frame = vec![kind % 10];
            frame.extend_from_slice(&bytes[..bytes.len().min(1300)]);
            let Some(frame) = crate::wire::Frame::read(&frame) else { return };
            if frame == crate::wire::Frame::Close {
                return;
            }
            let Some(link) = sender.links.get_mut(&first) else { return };
            let Some((_, mut datagram)) = link.seal(&frame) else { return };
            receiver.handle_datagram(now, endpoint, &mut datagram);
            receiver.handle_timeout(now);
            while receiver.poll_output().is_some() {}
            assert!(receiver.links[&second].live.is_some());
            assert!(receiver.links[&second].live.as_ref().unwrap().pending_acks.len() <= 8_192);
        },
    );
}
