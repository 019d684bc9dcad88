//! The repository itself: its structure, documentation and packages.

mod crates_depend_only_on_the_groups_below;
mod every_command_of_the_docs_works;
mod installing_needs_no_compiler;
mod the_docs_cite_what_exists;
mod the_repository_passes_its_lints;
