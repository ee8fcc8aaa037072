//! Brings traffic to tasks: routes for the gateway, service discovery, and certificates.

pub mod certificates;
pub(crate) mod closed_ports;
pub(crate) mod cloud_metadata;
pub(crate) mod docker_user;
pub(crate) mod firewall;
pub(crate) mod gateway;
pub(crate) mod hosts_file;
pub(crate) mod logins;
pub(crate) mod metadata_filter;
pub(crate) mod protected_paths;
pub(crate) mod publish;
pub(crate) mod published_ports;
pub(crate) mod service_names;
pub(crate) mod url_check;
