//! The harness of the end-to-end tests. It runs the built binary as a user does, with home
//! directories, hosts and networks that each test creates and removes.
#![allow(dead_code, reason = "not every test build uses all of the harness")]

pub mod binaries;
pub mod browser;
pub mod container;
pub mod docker;
pub mod doctor;
pub mod hypervisors;
pub mod isolated_network;
pub mod keys;
pub mod load;
pub mod markdown;
pub mod namespace;
pub mod nat_topology;
pub mod overlay;
pub mod process;
pub mod run;
pub mod sandbox;
pub mod service;
pub mod sshd;
pub mod status;
pub mod tasks;
pub mod wait;
pub mod walkthrough;
