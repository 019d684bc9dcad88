//! Walks through nested tables. Tracks the path and the depth.

use std::ffi::c_void;

use mlua::{Table, Value};

use super::Context;
use super::path::Path;

pub(crate) struct Walk<'a> {
    pub(crate) context: &'a Context,
    /// The path from the whole value to the current one.
    pub(crate) path: Path,
    /// The tables on that path.
    ancestors: Vec<*const c_void>,
    depth_max: usize,
}

/// Whether a table counts as a list or a map.
pub(crate) enum Shape {
    /// A list with this many elements. The table may have other keys, too, which the caller must
    /// check.
    List(usize),
    Map,
}

impl<'a> Walk<'a> {
    pub(crate) fn new(context: &'a Context, depth_max: usize) -> Self {
        Walk {
            context,
            path: Path::default(),
            ancestors: Vec::new(),
            depth_max,
        }
    }

    /// Enters a table. The caller must call [`leave`](Self::leave) when it has finished with the
    /// table. If the table cannot be entered, fails with the reason. A table is a list if its
    /// length is not 0 or if it is marked as an array. Any other table is a map.
    pub(crate) fn enter(&mut self, table: &Table) -> Result<Shape, String> {
        let identity = table.to_pointer();
        if self.ancestors.contains(&identity) {
            return Err("the table contains itself; remove the circular reference".to_owned());
        }
        if self.ancestors.len() == self.depth_max {
            return Err(format!(
                "nested deeper than {} levels; flatten the tables",
                self.depth_max
            ));
        }
        self.ancestors.push(identity);

        let is_marked_as_array = table
            .metatable()
            .is_some_and(|metatable| metatable == self.context.array);
        let length = table.raw_len();
        if length > 0 || is_marked_as_array {
            Ok(Shape::List(length))
        } else {
            Ok(Shape::Map)
        }
    }

    pub(crate) fn leave(&mut self) {
        self.ancestors.pop();
    }
}

/// Whether `key` is the position of an element in a list of this length.
pub(crate) fn is_list_position(key: &Value, length: usize) -> bool {
    matches!(key, Value::Integer(position) if (1..=length as i64).contains(position))
}
