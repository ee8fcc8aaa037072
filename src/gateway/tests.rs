//! Tests the gateway with real sockets on the loopback interface.

mod fixture;
mod hashing;
mod http;
mod member_ways;
mod members;
mod odd_peers;
mod routes;
mod superseded;
mod tls;
mod transport;
mod update;
