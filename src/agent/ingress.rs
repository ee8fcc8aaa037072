//! Brings traffic to tasks: routes for the gateway, service discovery, and certificates.

pub mod certificates;
pub mod cloud_metadata;
pub mod firewall;
pub mod gateway;
pub mod hosts_file;
pub mod publish;
pub mod published_ports;
pub mod service_names;
