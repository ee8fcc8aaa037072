//! Tests with a real `sshd`, a real shell and a fake `sudo`.

mod commands;
mod connecting;
mod logins;
mod sudo;
mod uploads;
