//! Configures the Linux kernel's network through netlink (`netlink(7)`), without `ip` or `nft`:
//! interfaces, addresses, routes and nftables. Calls are synchronous, and apply to the calling
//! thread's network namespace.
//!
//! It must not know what raptor uses them for: each feature defines its own tables and routes. On
//! other operating systems the crate compiles, and opening a socket fails with `ENOSYS`.

mod attributes;
pub mod link;
pub mod nflog;
pub mod nftables;
pub mod route;
mod socket;

pub use socket::{Netlink, Request};
