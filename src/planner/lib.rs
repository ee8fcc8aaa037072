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
//! - [`problems`] and [`member_overview`] turn the cluster's state into what users see, and
//!   [`alerts`] turns problems into journal events and notifications.
//! - [`fields`] and [`app_fields`] are typed paths into the cluster's document, with which
//!   [`services::deploy`] and [`services::history_changes`] compute its changes.

pub mod alerts;
pub mod app_fields;
pub mod certificates;
pub mod docker_user;
pub mod fields;
pub mod host_groups;
pub mod machines;
pub mod member_overview;
pub mod nearby_workers;
pub mod port_rules;
pub mod problems;
pub mod secret_recipients;
pub mod services;
pub mod upgrade;
pub mod workers;
