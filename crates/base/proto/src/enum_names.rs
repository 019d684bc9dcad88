//! The names of enum values for people and JSON, such as "sql_import" for `CAUSE_SQL_IMPORT`.

use crate::v1::{ActivityKind, Cause, JobState, ReleaseAction, ReleaseCheck, ShadowOutcome};

macro_rules! names {
    ($($enum:ident => $prefix:literal,)*) => {$(
        impl $enum {
            /// Returns the value's name in lower case, without the name of its enum.
            pub fn name(self) -> String {
                self.as_str_name().trim_start_matches($prefix).to_lowercase()
            }
        }
    )*};
}

names! {
    ActivityKind => "ACTIVITY_KIND_",
    Cause => "CAUSE_",
    JobState => "JOB_STATE_",
    ReleaseAction => "RELEASE_ACTION_",
    ReleaseCheck => "RELEASE_CHECK_",
    ShadowOutcome => "SHADOW_OUTCOME_",
}
