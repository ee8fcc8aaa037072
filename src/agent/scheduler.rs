//! Decides where the tasks of all apps run. Every agent has a [`coordinator`], but only the elected
//! one is active.

mod app_status;
pub(crate) mod coordinator;
mod data_records;
mod decisions;
mod deploy_arrivals;
pub(crate) mod forecast;
pub(crate) mod handle;
mod jobs;
pub(crate) mod member_link;
mod member_trouble;
pub(crate) mod membership;
mod port_status;
mod replication_records;
mod spare_images;
mod term;
#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;
mod watches;
mod worker_reports;
