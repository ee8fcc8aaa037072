//! Decides where the tasks of all apps run. Every agent has a [`coordinator`], but only the elected one is active.

pub mod app_status;
pub mod coordinator;
pub mod copy_records;
pub mod data_records;
pub mod deploy_arrivals;
pub mod forecast;
pub mod handle;
pub mod jobs;
pub mod member_link;
pub mod member_trouble;
pub mod membership;
pub mod spare_images;
pub mod stamps;
#[cfg(test)]
pub mod testing;
#[cfg(test)]
pub mod tests;
pub mod worker_reports;
