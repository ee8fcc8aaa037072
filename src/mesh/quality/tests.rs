//! Tests of one link's measurements and suspicion.

use super::*;

fn at(millis: u64) -> Moment {
    Moment::at(Duration::from_millis(millis))
}

fn settings() -> MeshSettings {
    MeshSettings::default()
}

/// Returns a link whose first ping got a pong after 20 ms.
fn working_link() -> LinkQuality {
    let mut quality = LinkQuality::new(at(0), Suspicion::default());
    quality.record_ping(1, at(0));
    assert_eq!(quality.on_pong(1, at(20), &settings()), PongEffect::First);
    quality
}

/// Handles a pong. Returns whether the link would be advertised again, if no other limit applied.
fn is_advertised_after_pong(quality: &mut LinkQuality, token: u32, now: Moment) -> bool {
    match quality.on_pong(token, now, &settings()) {
        PongEffect::Nothing => false,
        PongEffect::CostDiffers => quality.advertise_if_changed(now, &settings()),
        PongEffect::First | PongEffect::Changed => true,
    }
}

/// Sends each ping when it is due, until `end`. A pong arrives after 20 ms if `gets_pong` returns
/// `true`. Returns the number of pings.
fn keep_pinging(
    quality: &mut LinkQuality,
    from: Moment,
    end: Moment,
    gets_pong: impl Fn(Moment) -> bool,
) -> u32 {
    let mut now = from;
    let mut received_at = from;
    let mut count = 0;
    loop {
        now = quality.ping_due(received_at, &settings()).max(now);
        if now >= end {
            return count;
        }
        quality.update_suspicion(now);
        count += 1;
        quality.record_ping(count + 1_000, now);
        if gets_pong(now) {
            received_at = now + Duration::from_millis(20);
            quality.on_pong(count + 1_000, received_at, &settings());
        }
    }
}

#[test]
fn ping_interval_depends_on_silence_and_traffic() {
    let mut quality = LinkQuality::new(at(0), Suspicion::default());
    assert_eq!(quality.ping_due(at(0), &settings()), at(0));
    quality.record_ping(1, at(0));
    assert_eq!(quality.ping_due(at(0), &settings()), at(250));
    quality.on_pong(1, at(20), &settings());
    assert_eq!(quality.ping_due(at(20), &settings()), at(820));
    assert_eq!(quality.ping_due(at(7_900), &settings()), at(8_000), "measured now and then");
    assert!(quality.record_use(at(100)));
    assert!(!quality.record_use(at(110)));
    assert_eq!(quality.ping_due(at(20), &settings()), at(500));
    quality.record_ping(2, at(500));
    quality.on_pong(2, at(520), &settings());
    assert!(quality.record_use(at(2_000)));
    assert_eq!(quality.ping_due(at(1_900), &settings()), at(2_000), "the proof is old");
}

#[test]
fn silent_link_becomes_suspect_within_a_second_and_later_fails() {
    let mut quality = working_link();
    quality.record_use(at(30));
    keep_pinging(&mut quality, at(30), at(899), |_| false);
    assert_eq!(quality.suspect_since(), None);
    keep_pinging(&mut quality, at(899), at(1_000), |_| false);
    assert_eq!(quality.suspect_since(), Some(at(910)), "proof, wait for the answer, doubt");
    assert!(quality.metric().is_suspect());
    let pings = keep_pinging(&mut quality, at(1_000), at(4_400), |_| false);
    assert!((14..20).contains(&pings), "{pings} pings to the dead");
    assert!(!quality.is_one_way(at(4_400), &settings()));
    assert!(quality.is_one_way(at(4_500), &settings()));
}

#[test]
fn few_lost_pings_do_not_make_a_link_suspect() {
    let mut quality = working_link();
    let lost = |now: Moment| now.elapsed().as_millis() % 1_000 >= 350;
    keep_pinging(&mut quality, at(20), at(600_000), lost);
    assert_eq!(quality.suspect_since(), None);
    assert!(!quality.metric().is_suspect());
}

#[test]
fn stall_of_the_local_machine_does_not_make_a_link_suspect() {
    let mut quality = working_link();
    quality.record_ping(2, at(1_000));
    assert!(!quality.update_suspicion(at(60_000)));
}

#[test]
fn link_stays_suspect_longer_after_each_failure() {
    let mut quality = working_link();
    let mut now = at(30);
    let mut lasted = Vec::new();
    for _ in 0..4 {
        quality.record_use(now);
        keep_pinging(&mut quality, now, now + Duration::from_secs(2), |_| false);
        let since = quality.suspect_since().unwrap();
        now = now + Duration::from_secs(2);
        while quality.suspect_since().is_some() {
            let next = now + Duration::from_millis(10);
            keep_pinging(&mut quality, now, next, |_| true);
            now = next;
        }
        lasted.push(now.since(since).as_millis());
    }
    assert!(lasted.windows(2).skip(1).all(|pair| pair[1] > pair[0] * 3 / 2), "{lasted:?}");
    assert!(lasted[3] >= 8_000, "{lasted:?}");
}

#[test]
fn link_that_failed_twice_starts_as_suspect() {
    let mut quality = working_link();
    let past = |quality: &mut LinkQuality| {
        keep_pinging(quality, at(30), at(4_000), |_| false);
        quality.suspicion()
    };
    let past_one = past(&mut quality);
    let mut second = LinkQuality::new(at(5_000), past_one);
    assert_eq!(second.suspect_since(), None);
    let past_two = past(&mut second);
    assert_eq!(LinkQuality::new(at(9_000), past_two).suspect_since(), Some(at(9_000)));
}

#[test]
fn packet_loss_is_measured_and_late_packets_do_not_count() {
    let mut quality = working_link();
    let mut loss_after = |expected: u64, received: u64| {
        quality.record_received(expected, received);
        quality.record_ping(9, at(1_000));
        quality.on_pong(9, at(1_020), &settings());
        quality.loss()
    };
    for round in 0..200 {
        loss_after(10, if round % 4 == 0 { 6 } else { 10 });
    }
    let loss = loss_after(0, 0).unwrap();
    assert!((0.07..0.13).contains(&loss), "{loss}");
    // Late packets fill their gaps, even if many arrive at once.
    let mut highest = 0.0f64;
    for round in 0..400u32 {
        let (expected, received) = if round % 2 == 0 { (40, 30) } else { (40, 50) };
        let loss = loss_after(expected, received).unwrap();
        if round >= 40 {
            highest = highest.max(loss);
        }
    }
    assert!(highest < 0.05, "{highest}");
    // The highest number that a neighbour can report.
    assert!(loss_after(u64::MAX, 1).unwrap() <= 1.0);
    assert!(loss_after(u64::MAX, u64::MAX).unwrap() <= 1.0);
    assert!(loss_after(40, u64::MAX).unwrap() <= 1.0);
}

#[test]
fn small_rtt_changes_are_not_advertised_and_lasting_ones_are() {
    let mut quality = LinkQuality::new(at(0), Suspicion::default());
    let mut measure = |start: u64, rtt: u64| {
        quality.record_ping(7, at(start));
        is_advertised_after_pong(&mut quality, 7, at(start + rtt))
    };
    assert!(measure(0, 20));
    assert!(!measure(6_000, 40));
    assert!((1u64..120).any(|step| measure(6_000 + step * 1_000, 80)));
    assert!(!is_advertised_after_pong(&mut quality, 99, at(0)));
}

#[test]
fn slow_replies_of_busy_machines_do_not_change_the_link_cost() {
    let mut quality = working_link();
    let mut advertised = 0;
    for step in 1..3_600u64 {
        // For one pong in four both machines are idle. The other pongs wait for a CPU.
        let rtt = if step % 4 == 0 { 2 } else { 15 + step * 7_919 % 90 };
        quality.record_ping(1, at(step * 1_000));
        advertised += u32::from(is_advertised_after_pong(&mut quality, 1, at(step * 1_000 + rtt)));
    }
    assert!(advertised <= 2, "said {advertised} times in an hour");
}

#[test]
fn link_that_keeps_changing_advertises_its_cost_less_often() {
    let mut quality = working_link();
    let mut advertised = 0;
    for second in 1..3_600u64 {
        let rtt = if second / 100 % 2 == 0 { 10 } else { 300 };
        quality.record_ping(1, at(second * 1_000));
        advertised +=
            u32::from(is_advertised_after_pong(&mut quality, 1, at(second * 1_000 + rtt)));
    }
    assert!((10..37).contains(&advertised), "said {advertised} times in an hour");
}

#[test]
fn higher_rtt_is_advertised_once_every_reply_is_slow() {
    let mut quality = working_link();
    let mut is_advertised = |step: u64, rtt: u64| {
        quality.record_ping(1, at(step * 1_000));
        is_advertised_after_pong(&mut quality, 1, at(step * 1_000 + rtt))
    };
    // For one pong in four both machines are idle. The other pongs all take the same long time.
    let busy =
        (1..400).filter(|step| is_advertised(*step, if step % 4 == 0 { 19 } else { 400 })).count();
    assert_eq!(busy, 0);
    let believed = (400..600).position(|step| is_advertised(step, 400));
    assert!(believed.is_some_and(|count| (50..130).contains(&count)), "{believed:?}");
}

#[test]
fn packet_loss_is_advertised_without_delay() {
    let mut quality = working_link();
    let changed = (1..40u64).any(|step| {
        quality.record_received(20, 15);
        quality.record_ping(1, at(step * 1_000));
        let effect = quality.on_pong(1, at(step * 1_000 + 20), &settings());
        assert_ne!(effect, PongEffect::CostDiffers, "step {step}");
        effect == PongEffect::Changed
    });
    assert!(changed);
}

#[test]
fn queue_of_own_traffic_does_not_raise_the_link_rtt() {
    let mut quality = working_link();
    for step in 1..300u64 {
        quality.record_traffic(5_000);
        quality.record_ping(1, at(step * 1_000));
        assert!(!is_advertised_after_pong(&mut quality, 1, at(step * 1_000 + 90)), "step {step}");
    }
    assert_eq!(quality.metric().rtt_us(), 20_000);
}

#[test]
fn too_high_first_rtt_is_corrected_within_seconds() {
    let mut quality = LinkQuality::new(at(0), Suspicion::default());
    quality.record_ping(1, at(0));
    quality.on_pong(1, at(3), &settings());
    let corrected = (1..10u64).find(|step| {
        quality.record_ping(1, at(step * 1_000));
        is_advertised_after_pong(&mut quality, 1, at(step * 1_000 + 1))
    });
    assert_eq!((corrected, quality.metric().rtt_us()), (Some(5), 1_000));
}

fn at_second(second: u64) -> Moment {
    Moment::at(Duration::from_secs(second))
}

#[test]
fn lower_rtt_counts_at_once_and_higher_rtt_after_a_minute() {
    let mut least = LeastRtt::default();
    assert_eq!(least.rtt_us(), None);
    least.add_sample(500, at_second(0), false);
    least.add_sample(90, at_second(1), false);
    assert_eq!(least.rtt_us(), Some(90));
    for second in 2..61 {
        least.add_sample(9_000 - u32::try_from(second).unwrap(), at_second(second), false);
        assert_eq!(least.rtt_us(), Some(90));
    }
    least.add_sample(9_000, at_second(61), false);
    assert_eq!(least.rtt_us(), Some(8_940));
}

#[test]
fn higher_rtt_of_a_busy_link_counts_only_after_ten_minutes() {
    let mut least = LeastRtt::default();
    least.add_sample(90, at_second(0), false);
    for second in 1..600 {
        least.add_sample(16_000, at_second(second), true);
    }
    assert_eq!(least.rtt_us(), Some(90));
    least.add_sample(16_000, at_second(600), true);
    assert_eq!(least.rtt_us(), Some(16_000));
}
