//! A connection to one database.

use std::sync::Arc;

use cirrus_client::sql::Connection;
use pyo3::prelude::*;
use tokio::sync::Mutex;

use crate::process::OfProcess;
use crate::request::Request;
use crate::sql::{Statement, results};

/// A connection, whose statements run one after another.
#[pyclass(frozen, module = "cirrus._native")]
pub(crate) struct SqlConnection(OfProcess<Arc<Mutex<Connection>>>);

impl SqlConnection {
    pub(crate) fn new(connection: Connection) -> Self {
        SqlConnection(OfProcess::new(Arc::new(Mutex::new(connection))))
    }
}

#[pymethods]
impl SqlConnection {
    /// Returns the arguments of `cirrus.Rows`, in a list of one.
    fn execute(&self, statement: Statement, needs_transaction: bool) -> PyResult<Request> {
        let connection = Arc::clone(self.0.get()?);
        let work = async move {
            let mut connection = connection.lock().await;
            if needs_transaction {
                connection.check_in_transaction()?;
            }
            connection.send(statement.0).await
        };
        Ok(Request::new(work, |py, result| results(py, vec![result])))
    }

    fn close(&self) -> PyResult<Request> {
        let connection = Arc::clone(self.0.get()?);
        Ok(Request::new(
            async move { connection.lock().await.close().await },
            |py, ()| Ok(py.None()),
        ))
    }
}
