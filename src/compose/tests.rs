mod compose_values;
mod config;
mod kinds;
mod project;
mod published;
mod refusals;
