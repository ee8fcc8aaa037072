//! Helpers for the tests of drivers, which run the conformance suite.

use super::*;

/// Returns a machine request with fixed ids, which are filled with the bytes `request_id` and
/// `cluster`.
pub(crate) fn spec(name: &str, request_id: u8, cluster: u8) -> MachineSpec {
    MachineSpec {
        request_id: RequestId::from_bytes([request_id; 10]),
        cluster: BASE32_NOPAD.encode(&[cluster; 16]).parse().unwrap(),
        name: name.parse().unwrap(),
        labels: [("zone".to_owned(), "home".to_owned())].into(),
        authorized_keys: Vec::new(),
        ends_at: None,
        needs: MachineCapabilities::new(),
    }
}

pub(crate) fn fresh_spec(name: &str, cluster: ClusterId) -> MachineSpec {
    MachineSpec {
        request_id: RequestId::from_bytes(random().unwrap()),
        cluster,
        ..spec(name, 0, 0)
    }
}

pub(crate) fn fresh_cluster() -> ClusterId {
    random_cluster().unwrap()
}

/// Runs the conformance suite, and panics if `compute` violates a requirement. `create_time` is
/// roughly the time that it takes to create one machine.
pub(crate) async fn assert_conforms(compute: &dyn Driver, create_time: Duration) {
    let options =
        ConformanceOptions { create_time: Some(create_time), ..ConformanceOptions::default() };
    for result in run(compute, options, |_| {}).await {
        assert!(result.fault.is_none(), "{}: {:?}", result.requirement, result.fault);
    }
}
