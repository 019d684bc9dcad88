//! Conversions from Rust's types to the values of Lua and SQL.

/// Implements `From` for an enum. Each row has a type, the variant that holds it, and the function
/// that converts it.
macro_rules! impl_from {
    ($target:ident; $($type:ty => $variant:ident($convert:path),)*) => {$(
        impl From<$type> for $target {
            fn from(value: $type) -> Self {
                $target::$variant($convert(value))
            }
        }
    )*};
}

pub(crate) use impl_from;
