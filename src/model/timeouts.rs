//! The timeouts and limits that several features share, because they mean the same thing.

use std::time::Duration;

/// How long a member may take for a request that it serves from memory.
pub const MEMBER_RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long another member may take for a request that needs its disk or its Docker engine. A
/// caller whose request causes such a query must wait longer.
pub const MEMBER_QUERY_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a write that another member has stored may take to reach the member that needs it.
pub const WRITE_ARRIVAL_TIMEOUT: Duration = Duration::from_secs(20);

/// Clocks that differ by less than this count as equal.
pub const CLOCK_DIFFERENCE_IGNORED: Duration = Duration::from_secs(60);

/// How long a newly started gateway may take to respond.
pub const GATEWAY_START_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a compute driver may take to list its machines.
pub const DRIVER_LIST_TIMEOUT: Duration = Duration::from_secs(20);

/// How long an `sshd` on this host, or in a machine on it, may take to send its greeting.
pub const SSHD_GREETING_TIMEOUT: Duration = Duration::from_secs(3);

/// The pause after `accept` has failed, which usually means that no file descriptor is free.
pub const ACCEPT_PAUSE: Duration = Duration::from_secs(1);
