mod compose_values;
mod kinds;
mod project;
mod project_paths;
mod published;
mod refusals;
