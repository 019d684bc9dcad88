//! The sizes that results will have in gRPC's messages. A request must fail before it commits if
//! its client could not receive the response.

use prost::encoding::encoded_len_varint;

use crate::statement::{Cell, Column};

/// The most that a `SqlResult` takes without its columns and rows: its own tag and length, and two
/// numbers.
const RESULT_BYTES_MAX: usize = 5 + 2 * 11;
const TAG_BYTES: usize = 1;

/// Returns the most that a `SqlResult` with these columns takes without its rows.
pub(crate) fn columns_bytes(columns: &[Column]) -> usize {
    let mut bytes = RESULT_BYTES_MAX;
    for column in columns {
        let type_bytes = column.declared_type.as_ref().map_or(0, String::len);
        bytes += field_bytes(field_bytes(column.name.len()) + field_bytes(type_bytes));
    }
    bytes
}

/// Returns what a `SqlRow` with these cells adds to its result.
pub(crate) fn row_bytes(cells: &[Cell]) -> usize {
    let mut bytes = 0;
    for cell in cells {
        bytes += field_bytes(cell_bytes(cell));
    }
    field_bytes(bytes)
}

fn cell_bytes(cell: &Cell) -> usize {
    match cell {
        Cell::Null => field_bytes(0),
        Cell::Integer(integer) => {
            let zigzag = (integer << 1) ^ (integer >> 63);
            TAG_BYTES + encoded_len_varint(zigzag.cast_unsigned())
        }
        Cell::Real(_) => TAG_BYTES + size_of::<f64>(),
        Cell::Text(text) => field_bytes(text.len()),
        Cell::Blob(blob) => field_bytes(blob.len()),
    }
}

/// Returns the size of a field whose contents have this length.
fn field_bytes(length: usize) -> usize {
    TAG_BYTES + encoded_len_varint(length as u64) + length
}

#[cfg(test)]
mod tests {
    use cirrus_proto::v1::sql_cell::Kind;
    use cirrus_proto::v1::{SqlCell, SqlNull, SqlResult, SqlRow};
    use prost::Message as _;

    use super::*;

    #[test]
    fn a_row_counts_exactly_what_it_takes_in_a_message() {
        let text = "x".repeat(20_000);
        for (cell, kind) in [
            (Cell::Null, Kind::Null(SqlNull {})),
            (Cell::Integer(0), Kind::Int64(0)),
            (Cell::Integer(-65), Kind::Int64(-65)),
            (Cell::Integer(i64::MIN), Kind::Int64(i64::MIN)),
            (Cell::Real(0.0), Kind::Double(0.0)),
            (Cell::Text(text.clone()), Kind::Text(text)),
            (Cell::Blob("".into()), Kind::Blob("".into())),
        ] {
            let cells = vec![SqlCell { kind: Some(kind) }; 20];
            let result = SqlResult {
                rows: vec![SqlRow { cells }],
                ..SqlResult::default()
            };
            assert_eq!(row_bytes(&vec![cell; 20]), result.encoded_len());
        }
    }
}
