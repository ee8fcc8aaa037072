//! TODO

pub mod certificates;
pub mod cloud_metadata;
pub mod firewall;
pub mod gateway;
pub mod hosts_file;
pub mod published_ports;
pub mod service_names;
