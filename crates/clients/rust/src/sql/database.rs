//! The requests to one database.

use cirrus_proto::v1::live_query::Query;
use cirrus_proto::v1::{
    SqlDatabase, SqlExecuteRequest, SqlQueryRequest, SqlRemoveRequest, SqlStatement,
};

use super::connection::{Connection, Transaction};
use super::insert::InsertError;
use super::row::Row;
use super::statement::{Statement, StatementResult, cells};
use super::value::Value;
use crate::entry::owned;
use crate::{Client, Live, Params, Result};

/// One of a user's databases. This is only a name and a client, so it is cheap to create and to
/// clone.
#[derive(Clone, Debug)]
pub struct Database {
    client: Client,
    name: SqlDatabase,
}

impl Client {
    /// Names a database of a user. The first write creates it, with the schema of its `dbname` if
    /// there is one.
    ///
    /// ```
    /// # async fn example(client: cirrus_client::Client) -> cirrus_client::Result<()> {
    /// let notes = client.database("ada", "notes");
    /// notes.execute("CREATE TABLE notes (text)", ()).await?;
    /// # Ok(()) }
    /// ```
    pub fn database(&self, user: impl AsRef<[u8]>, dbname: impl Into<String>) -> Database {
        Database {
            client: self.clone(),
            name: SqlDatabase {
                dbfile: 0,
                user: owned(user),
                dbname: dbname.into(),
            },
        }
    }
}

impl Database {
    /// Names the database with the same user and dbname in another of SPHiveDB's dbfiles. The
    /// default is 0.
    #[must_use]
    pub fn in_dbfile(mut self, dbfile: u32) -> Database {
        self.name.dbfile = dbfile;
        self
    }

    /// Runs a statement that may write.
    ///
    /// ```
    /// # async fn example(client: cirrus_client::Client) -> cirrus_client::Result<()> {
    /// let notes = client.database("ada", "notes");
    /// notes
    ///     .execute("CREATE TABLE notes (text, stars)", ())
    ///     .await?;
    /// let inserted = notes
    ///     .execute("INSERT INTO notes VALUES (?, ?)", ("Buy paper", 3))
    ///     .await?;
    /// assert_eq!((inserted.affected_rows, inserted.last_insert_rowid), (1, 1));
    /// # Ok(()) }
    /// ```
    pub async fn execute(&self, sql: &str, params: impl Params<Value>) -> Result<StatementResult> {
        let request = self.execute_request(vec![Statement::new(sql, params).into_message()]);
        StatementResult::only(self.client.raw().send(request).await?.results)
    }

    /// Runs statements as one transaction, and returns a result for each. If one fails, none has
    /// any effect.
    ///
    /// ```
    /// # async fn example(client: cirrus_client::Client) -> cirrus_client::Result<()> {
    /// use cirrus_client::sql::Statement;
    ///
    /// let create = Statement::new("CREATE TABLE notes (text)", ());
    /// let insert = Statement::new("INSERT INTO notes VALUES (:text)", ()).bind(":text", "Buy paper");
    /// let results = client
    ///     .database("ada", "notes")
    ///     .transaction([create, insert])
    ///     .await?;
    /// assert_eq!(results[1].affected_rows, 1);
    /// # Ok(()) }
    /// ```
    pub async fn transaction(
        &self,
        statements: impl IntoIterator<Item = Statement>,
    ) -> Result<Vec<StatementResult>> {
        let messages = statements.into_iter().map(Statement::into_message);
        let request = self.execute_request(messages.collect());

        let answer = self.client.raw().send(request).await?;
        let results = answer.results.into_iter();
        Ok(results.map(StatementResult::from_message).collect())
    }

    /// Inserts rows into a table, and returns their number. Each row has one value for each of
    /// `columns`. The names are quoted, so they may contain any character.
    ///
    /// The rows are inserted in order, in steps of up to 5,000 rows, 12,000 values and 1 MiB. Each
    /// step is a transaction with its own timeout. The whole insert is not atomic.
    ///
    /// ```
    /// # async fn example(client: cirrus_client::Client) -> cirrus_client::Result<()> {
    /// let notes = client.database("ada", "notes");
    /// notes
    ///     .execute("CREATE TABLE notes (text, stars)", ())
    ///     .await?;
    /// let rows = [("Buy paper", 3), ("Write to Charles", 5)];
    /// assert_eq!(notes.insert_many("notes", &["text", "stars"], rows).await?, 2);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// The first step that fails ends the insert, and the earlier steps stay. INVALID_FIELD, before
    /// any step, if there is no column, or a row has the wrong number of values.
    pub async fn insert_many(
        &self,
        table: &str,
        columns: &[impl AsRef<str>],
        rows: impl IntoIterator<Item = impl Params<Value>>,
    ) -> Result<u64, InsertError> {
        let rows = rows.into_iter().map(cells).collect();
        let client = self.client.raw();
        client.insert_many(&self.name, table, columns, rows).await
    }

    /// Begins a transaction that spans requests. The database's other writers wait for it. It fails
    /// with TRANSACTION_ABORTED, and writes nothing, after a failover, or if it is idle for a
    /// minute, or for 5 s (the default) while another writer waits.
    ///
    /// ```
    /// # async fn example(client: cirrus_client::Client) -> cirrus_client::Result<()> {
    /// let shop = client.database("ada", "shop");
    /// shop.execute("CREATE TABLE stock AS SELECT 3 AS count", ())
    ///     .await?;
    /// let mut order = shop.begin().await?;
    /// let count: i64 = order.query("SELECT count FROM stock", ()).await?[0].get("count")?;
    /// order
    ///     .execute("UPDATE stock SET count = ?", [count - 1])
    ///     .await?;
    /// order.commit().await?;
    /// # Ok(()) }
    /// ```
    pub async fn begin(&self) -> Result<Transaction> {
        let mut connection = self.connect();
        connection.execute("BEGIN", ()).await?;
        Ok(Transaction(connection))
    }

    /// Returns a connection. Nothing is sent until its first statement.
    ///
    /// ```
    /// # async fn example(client: cirrus_client::Client) -> cirrus_client::Result<()> {
    /// let mut connection = client.database("ada", "notes").connect();
    /// connection.execute("PRAGMA foreign_keys = ON", ()).await?;
    /// connection.execute("BEGIN TRANSACTION READONLY", ()).await?;
    /// assert!(connection.in_transaction());
    /// # Ok(()) }
    /// ```
    pub fn connect(&self) -> Connection {
        Connection::new(self.client.clone(), self.name.clone())
    }

    /// Runs a statement that only reads, with the client's consistency, and returns its rows. They
    /// must fit into one answer; [`RawClient::stream_sql`](crate::raw::RawClient::stream_sql) has
    /// no such limit.
    ///
    /// ```
    /// # async fn example(client: cirrus_client::Client) -> cirrus_client::Result<()> {
    /// let notes = client.database("ada", "notes");
    /// notes
    ///     .execute(
    ///         "CREATE TABLE notes AS SELECT 'Buy paper' AS text, 3 AS stars",
    ///         (),
    ///     )
    ///     .await?;
    /// let rows = notes
    ///     .query("SELECT text FROM notes WHERE stars >= ?", [2])
    ///     .await?;
    /// assert_eq!(rows[0].get::<String>("text")?, "Buy paper");
    /// # Ok(()) }
    /// ```
    pub async fn query(&self, sql: &str, params: impl Params<Value>) -> Result<Vec<Row>> {
        let request = SqlQueryRequest {
            database: Some(self.name.clone()),
            statements: vec![Statement::new(sql, params).into_message()],
            consistency: self.client.consistency().to_field(),
        };
        let answer = self.client.raw().send(request).await?;
        Ok(StatementResult::only(answer.results)?.rows)
    }

    /// Subscribes to a statement that only reads. It runs again whenever the database changes.
    ///
    /// ```
    /// # async fn example(client: cirrus_client::Client) -> cirrus_client::Result<()> {
    /// let notes = client.database("ada", "notes");
    /// notes.execute("CREATE TABLE notes (text)", ()).await?;
    /// let mut all = notes.live("SELECT text FROM notes", ());
    /// assert_eq!(all.next().await?.len(), 0);
    /// notes
    ///     .execute("INSERT INTO notes VALUES ('Buy paper')", ())
    ///     .await?;
    /// assert_eq!(all.next().await?[0].get::<String>("text")?, "Buy paper");
    /// # Ok(()) }
    /// ```
    pub fn live(&self, sql: &str, params: impl Params<Value>) -> Live<Vec<Row>> {
        let request = SqlQueryRequest {
            database: Some(self.name.clone()),
            statements: vec![Statement::new(sql, params).into_message()],
            ..Default::default()
        };
        Live::of_sql(self.client.raw().live(Query::Sql(request)))
    }

    /// Removes the database.
    ///
    /// ```
    /// # async fn example(client: cirrus_client::Client) -> cirrus_client::Result<()> {
    /// let notes = client.database("ada", "notes");
    /// notes.execute("CREATE TABLE notes (text)", ()).await?;
    /// notes.remove().await?;
    /// assert!(notes.query("SELECT * FROM notes", ()).await.is_err());
    /// # Ok(()) }
    /// ```
    pub async fn remove(&self) -> Result<()> {
        let request = SqlRemoveRequest {
            database: Some(self.name.clone()),
            request_id: None,
        };
        self.client.raw().send(request).await?;
        Ok(())
    }

    pub(crate) fn execute_request(&self, statements: Vec<SqlStatement>) -> SqlExecuteRequest {
        SqlExecuteRequest {
            database: Some(self.name.clone()),
            statements,
            request_id: None,
        }
    }
}
