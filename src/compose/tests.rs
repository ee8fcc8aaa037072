mod compose_values;
mod kinds;
mod project;
mod published;
mod refusals;
