//! How a machine joins the cluster with a ticket.

pub mod client;
pub mod request;
pub mod ticket;

pub use client::JoinError;
pub use request::{JoinRequest, JoinResponse, TicketCheck};
pub use ticket::{InvalidTicket, Ticket};
