mod compose_values;
mod config;
mod keys;
mod kinds;
mod project;
mod published;
mod refusals;
mod schema;
