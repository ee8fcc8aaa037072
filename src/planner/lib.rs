//! Decides what should happen next in a cluster: which machines to create or destroy, where tasks
//! run, how an update proceeds, and when a certificate is renewed.
//!
//! This crate must stay pure: it has no clock, randomness, files or sockets. State and time come in
//! as arguments, and a plan comes out as data. The agents and the command line execute those plans,
//! and `--dry-run` prints the same plans.
//!
//! # Tour
//!
//! - [`services`] places the tasks of apps, and plans rolling updates, replication and failover.
//! - [`machines`] plans the commands that add and remove machines. [`machines::fleet::reconcile`]
//!   plans what the members do by themselves to satisfy the scaling rules.
//! - [`host_groups`] finds the members that share a host, and therefore fail together.
//! - [`workers`] derives the services, secrets and ports that a worker may use.
//! - [`secret_recipients`] decides which members can decrypt each secret.
//! - [`certificates`] schedules the orders of TLS certificates, and diagnoses DNS records.
//! - [`upgrade`] decides in which order the members replace their raptor binary.
//! - [`alerts`] turns problems into journal events and notifications.

pub mod alerts;
pub mod certificates;
pub mod docker_user;
pub mod host_groups;
pub mod machines;
pub mod nearby_workers;
pub mod secret_recipients;
pub mod services;
pub mod upgrade;
pub mod workers;
