//! The requests whose cost is counted. They are those of `scripts/bench/peers`, as far as it has
//! them, and are sent as applications send them.

use std::fmt::Write as _;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use cirrus_client::Client;
use cirrus_platform::Connector;
use cirrus_proto::v1::sql_run_request::Action;
use cirrus_proto::v1::{
    CallRequest, GetRequest, PutRequest, ScanRequest, SqlConnection, SqlRunRequest,
};
use cirrus_redis_commands::Reply;
use cirrus_tests::redis::RedisClient;
use cirrus_tests::sql::{database, execute_request, statement};
use futures::future::try_join_all;
use serde_json::json;

use crate::randomness::Dice;

const VALUE: &[u8] = &[7; 256];
/// The number of keys that have [`VALUE`] before a load that reads or replaces them.
const STORED_KEYS: u64 = 512;
const SCANNED_KEYS: u64 = 100;
/// The number of users whose counters calls change. Few transfers meet each other.
const USERS: u64 = 10_000;
/// The number of keys for SET, and of members and scores for ZADD.
const REDIS_NAMES: u64 = 100_000;
/// The sorted set begins with this many members, so that it has many pages.
const STORED_MEMBERS: u64 = 5_000;
const MEMBERS_PER_COMMAND: usize = 500;
/// The user who owns the keys of Redis's database 0.
const REDIS_USER: &[u8] = b"db0";

/// The user whose database all clients update or query.
const SHARED_USER: &str = "shared";
const CREATE_TABLE: &str = "CREATE TABLE t (id INTEGER PRIMARY KEY, n INTEGER)";
const INSERT: &str = "INSERT INTO t (n) VALUES (7)";
const UPDATE: &str = "UPDATE t SET n = n + 1 WHERE id = 1";

const LARGE_LIBRARY_FUNCTIONS: usize = 200;
const LIBRARY: &str = "
---@procedure incr
function incr(key, amount)
    local sum = tonumber(_get(key) or '0') + tonumber(amount)
    _put(key, tostring(sum))
    local total = '{' .. key .. '}/total'
    _put(total, tostring(tonumber(_get(total) or '0') + tonumber(amount)))
    return sum
end

---@procedure transfer
function transfer(from, to, amount)
    _put(from, tostring(tonumber(_get(from) or '0') - tonumber(amount)))
    _put(to, tostring(tonumber(_get(to) or '0') + tonumber(amount)))
    return 1
end

---@procedure lookup
function lookup(key) return kv.get(key) end

---@procedure read_only_lookup
---@key key
---@read_only
function read_only_lookup(key) return kv.get(key) end
";

/// The number of keys that have a cart, and of articles in each. A cart has about 2 KB of JSON.
const STORED_CARTS: u64 = 128;
const CART_ARTICLES: u64 = 20;
const CART_LIBRARY: &str = "
function add_to_cart(key)
    local cart = json.decode(kv.get(key))
    cart.items[7].count = cart.items[7].count + 1
    cart.total = 0
    for _, item in ipairs(cart.items) do
        cart.total = cart.total + item.price * item.count
    end
    kv.put(key, json.encode(cart))
    return #cart.items
end
";

/// The number of rows that a query returns.
const STORED_ORDERS: u64 = 50;
const CREATE_ORDERS: &str = "
CREATE TABLE orders (
    id INTEGER PRIMARY KEY, title TEXT, state TEXT, note TEXT, amount REAL, created_at INTEGER
)";
const ORDERS_LIBRARY: &str = "
function list_orders(user)
    return #sql.query('d', 'SELECT * FROM orders')
end
";

/// What every client repeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Request {
    /// Replaces a value of 256 bytes.
    Put,
    /// Reads such a value.
    Get,
    /// Reads 100 of them.
    Scan,
    /// Calls a procedure that reads and changes two keys of one user.
    Call,
    /// The same call, with others on the stream that the client shares among them.
    PipelinedCall,
    /// The same call in a library with 200 more functions.
    LargeLibraryCall,
    /// Calls a procedure that reads a key.
    Lookup,
    /// The same, declared as `@read_only`.
    ReadOnlyLookup,
    /// Calls a procedure that reads and changes the keys of two users.
    Transfer,
    /// Calls a procedure that decodes 2 KB of JSON, changes the document, and stores it.
    JsonCall,
    /// Calls a procedure that gets 50 rows of six columns from `sql.query`.
    QueryCall,
    /// Inserts a row into the client's own database, with `Sql.Execute`.
    Insert,
    /// Updates a row of the database that all clients share, with `Sql.Execute`.
    Update,
    /// The same with `Sql.Run`, as an ORM does through libSQL's protocol.
    OrmUpdate,
    /// Redis's SET of a random key.
    Set,
    /// Redis's ZADD of a random member, to one sorted set.
    Zadd,
}

impl Request {
    /// Returns the number of clients.
    pub(super) fn clients(self) -> usize {
        match self {
            Request::Update | Request::OrmUpdate => 16,
            _ => 64 / self.requests_in_flight(),
        }
    }

    /// Returns how many requests a client sends together.
    pub(super) fn requests_in_flight(self) -> usize {
        match self {
            Request::PipelinedCall => 32,
            _ => 1,
        }
    }

    /// Returns how often each client sends while the cost is counted. Costly requests are sent less
    /// often, since counting them takes longer.
    pub(super) fn rounds(self) -> usize {
        match self {
            Request::Scan | Request::JsonCall | Request::QueryCall => 2,
            Request::LargeLibraryCall | Request::Transfer | Request::Insert | Request::Zadd => 8,
            _ => 16,
        }
    }

    /// Whether the client gives writes a request id. libSQL's protocol has none.
    pub(super) fn has_request_id(self) -> bool {
        self != Request::OrmUpdate
    }

    /// Stores what the requests of all clients need.
    pub(super) async fn prepare(self, client: &Client, connector: &Connector) -> Result<()> {
        match self {
            Request::Put | Request::Get | Request::Scan => store_keys(client).await,
            Request::Call | Request::PipelinedCall | Request::Transfer => {
                upload(client, LIBRARY.to_owned()).await
            }
            Request::LargeLibraryCall => upload(client, large_library()?).await,
            Request::Lookup | Request::ReadOnlyLookup => {
                store_keys(client).await?;
                upload(client, LIBRARY.to_owned()).await
            }
            Request::JsonCall => {
                store_carts(client).await?;
                upload(client, CART_LIBRARY.to_owned()).await
            }
            Request::QueryCall => {
                store_orders(client).await?;
                upload(client, ORDERS_LIBRARY.to_owned()).await
            }
            Request::Update | Request::OrmUpdate => create_database(client, SHARED_USER).await,
            Request::Zadd => store_members(&mut connect_redis(client, connector).await?).await,
            Request::Insert | Request::Set => Ok(()),
        }
    }
}

/// One client of a load.
pub(super) struct Sender {
    request: Request,
    client: Client,
    /// The connection for Redis's commands, if the load has them.
    redis: Option<RedisClient>,
    /// The user whose database this client inserts into.
    user: String,
    dice: Dice,
}

impl Sender {
    /// Returns the client with this number. Its requests depend only on that, and not on the seed.
    pub(super) async fn connect(
        request: Request,
        number: usize,
        client: &Client,
        connector: &Connector,
    ) -> Result<Sender> {
        let user = format!("client-{number}");
        if request == Request::Insert {
            create_database(client, &user).await?;
        }

        let redis = match request {
            Request::Set | Request::Zadd => Some(connect_redis(client, connector).await?),
            _ => None,
        };
        // The other loads stand for separate clients, which have one request each under way.
        let client = match request {
            Request::PipelinedCall => client.clone(),
            _ => client.without_pipelining(),
        };
        Ok(Sender {
            request,
            client,
            redis,
            dice: Dice::new(0, &user),
            user,
        })
    }

    /// Sends the requests of one round, and checks their answers.
    pub(super) async fn send(&mut self) -> Result<()> {
        match self.request {
            Request::Put => {
                let key = stored_key(self.draw(STORED_KEYS));
                put(&self.client, key).await
            }
            Request::Get => self.get().await,
            Request::Scan => self.scan().await,
            Request::Call | Request::LargeLibraryCall => {
                let call = self.draw_increment();
                self.client.raw().send(call).await?;
                Ok(())
            }
            Request::PipelinedCall => {
                let count = self.request.requests_in_flight();
                let calls = (0..count).map(|_| self.draw_increment()).collect();
                for outcome in self.client.raw().send_many(calls).await {
                    outcome?;
                }
                Ok(())
            }
            Request::Lookup => self.look_up("cost.lookup").await,
            Request::ReadOnlyLookup => self.look_up("cost.read_only_lookup").await,
            Request::Transfer => self.transfer().await,
            Request::JsonCall => {
                let key = stored_key(self.draw(STORED_CARTS));
                expect_count(&self.client, "cost.add_to_cart", key, CART_ARTICLES).await
            }
            Request::QueryCall => {
                let key = Bytes::from(SHARED_USER);
                expect_count(&self.client, "cost.list_orders", key, STORED_ORDERS).await
            }
            Request::Insert => execute(&self.client, &self.user, INSERT).await,
            Request::Update => execute(&self.client, SHARED_USER, UPDATE).await,
            Request::OrmUpdate => self.update_as_orm().await,
            Request::Set => {
                let key = self.draw(REDIS_NAMES);
                self.command(&format!("SET key:{key:012} value")).await
            }
            Request::Zadd => {
                let command = format!("ZADD ranks {}", draw_member(&mut self.dice));
                self.command(&command).await
            }
        }
    }

    /// Returns a random number below `count`.
    fn draw(&mut self, count: u64) -> u64 {
        self.dice.within(0..=count - 1)
    }

    async fn get(&mut self) -> Result<()> {
        let request = GetRequest {
            key: stored_key(self.draw(STORED_KEYS)),
            ..Default::default()
        };
        let answer = self.client.raw().send(request).await?;
        ensure!(answer.value == VALUE, "a get has returned {answer:?}");
        Ok(())
    }

    async fn scan(&mut self) -> Result<()> {
        let first = self.draw(STORED_KEYS - SCANNED_KEYS);
        let request = ScanRequest {
            start: stored_key(first),
            end: stored_key(first + SCANNED_KEYS),
            limit: SCANNED_KEYS,
            ..Default::default()
        };
        let found = self.client.raw().scan(request).collect().await?.len();
        ensure!(found as u64 == SCANNED_KEYS, "a scan found {found} keys");
        Ok(())
    }

    fn draw_increment(&mut self) -> CallRequest {
        CallRequest {
            procedure: "cost.incr".to_owned(),
            key: user_key(self.draw(USERS)),
            args: vec![Bytes::from_static(b"1")],
            ..Default::default()
        }
    }

    async fn look_up(&mut self, procedure: &str) -> Result<()> {
        let request = CallRequest {
            procedure: procedure.to_owned(),
            key: stored_key(self.draw(STORED_KEYS)),
            ..Default::default()
        };
        let answer = self.client.raw().send(request).await?;
        ensure!(answer.result == VALUE, "a lookup has returned {answer:?}");
        Ok(())
    }

    async fn transfer(&mut self) -> Result<()> {
        let payer = self.draw(USERS);
        let distance = 1 + self.draw(USERS - 1);
        let request = CallRequest {
            procedure: "cost.transfer".to_owned(),
            key: user_key(payer),
            more_keys: vec![user_key((payer + distance) % USERS)],
            args: vec![Bytes::from_static(b"1")],
            ..Default::default()
        };
        self.client.raw().send(request).await?;
        Ok(())
    }

    /// libSQL's drivers open a stream for each statement outside a transaction.
    async fn update_as_orm(&mut self) -> Result<()> {
        let connection = SqlConnection {
            pragmas: [("foreign_keys".to_owned(), 1)].into(),
            assumes_foreign_keys: true,
            ..Default::default()
        };
        let request = SqlRunRequest {
            database: Some(database(SHARED_USER, "d")),
            connection: Some(connection),
            action: Some(Action::Statement(statement(UPDATE, []))),
            ..Default::default()
        };
        let answer = self.client.raw().send(request).await?;
        ensure!(answer.failure.is_none(), "an update has failed: {answer:?}");
        Ok(())
    }

    async fn command(&mut self, command: &str) -> Result<()> {
        let redis = self.redis.as_mut().context("no connection for Redis")?;
        send_command(redis, command).await
    }
}

fn stored_key(number: u64) -> Bytes {
    format!("key/{number:08}").into()
}

fn user_key(number: u64) -> Bytes {
    format!("user/{number:08}").into()
}

async fn put(client: &Client, key: Bytes) -> Result<()> {
    let request = PutRequest {
        key,
        value: Bytes::from_static(VALUE),
        ..Default::default()
    };
    client.raw().send(request).await?;
    Ok(())
}

async fn store_keys(client: &Client) -> Result<()> {
    let puts = (0..STORED_KEYS).map(|number| put(client, stored_key(number)));
    try_join_all(puts).await?;
    Ok(())
}

async fn store_carts(client: &Client) -> Result<()> {
    let article = |number: u64| {
        json!({
            "sku": format!("sku-{number:05}"),
            "title": format!("An article with the number {number}"),
            "price": 100 + number,
            "count": 1,
            "gift": false,
        })
    };
    let items: Vec<_> = (0..CART_ARTICLES).map(article).collect();
    let cart = json!({"owner": "ada@example.org", "currency": "EUR", "total": 0, "items": items});

    let puts = (0..STORED_CARTS).map(|number| {
        client.raw().send(PutRequest {
            key: stored_key(number),
            value: cart.to_string().into(),
            ..Default::default()
        })
    });
    try_join_all(puts).await?;
    Ok(())
}

async fn store_orders(client: &Client) -> Result<()> {
    let rows: Vec<String> = (0..STORED_ORDERS)
        .map(|id| {
            format!("({id}, 'Order {id}', 'open', 'Leave it at door {id}', {id}.5, 17{id:08})")
        })
        .collect();
    let insert = format!("INSERT INTO orders VALUES {}", rows.join(", "));

    execute(client, SHARED_USER, CREATE_ORDERS).await?;
    execute(client, SHARED_USER, &insert).await
}

/// Calls a procedure, which must return this number.
async fn expect_count(client: &Client, procedure: &str, key: Bytes, count: u64) -> Result<()> {
    let request = CallRequest {
        procedure: procedure.to_owned(),
        key,
        ..Default::default()
    };
    let answer = client.raw().send(request).await?;
    ensure!(
        answer.result == count.to_string(),
        "{procedure} has returned {answer:?}"
    );
    Ok(())
}

fn large_library() -> Result<String> {
    let mut source = LIBRARY.to_owned();
    for number in 0..LARGE_LIBRARY_FUNCTIONS {
        writeln!(
            source,
            "function f{number}(key) return kv.get(key .. '{number}') end"
        )?;
    }
    Ok(source)
}

async fn upload(client: &Client, source: String) -> Result<()> {
    client.admin().upload_library("cost", source).await?;
    Ok(())
}

async fn create_database(client: &Client, user: &str) -> Result<()> {
    execute(client, user, CREATE_TABLE).await?;
    execute(client, user, INSERT).await
}

async fn execute(client: &Client, user: &str, sql: &str) -> Result<()> {
    let request = execute_request(database(user, "d"), vec![statement(sql, [])]);
    client.raw().send(request).await?;
    Ok(())
}

/// Connects to the leader of the shard with Redis's database 0.
async fn connect_redis(client: &Client, connector: &Connector) -> Result<RedisClient> {
    let leader = client.raw().leader_address(REDIS_USER);
    let stream = connector.connect(&leader.context("no leader")?).await?;
    Ok(RedisClient::new(Box::new(stream)))
}

async fn send_command(redis: &mut RedisClient, command: &str) -> Result<()> {
    let reply = redis.call(command).await?;
    ensure!(
        !matches!(reply, Reply::Error(_)),
        "{command:.40} has failed: {reply:?}"
    );
    Ok(())
}

/// Returns a random score and a random member, as arguments of ZADD.
fn draw_member(dice: &mut Dice) -> String {
    let score = dice.within(1..=REDIS_NAMES);
    let member = dice.within(1..=REDIS_NAMES);
    format!("{score} member:{member:012}")
}

async fn store_members(redis: &mut RedisClient) -> Result<()> {
    let mut dice = Dice::new(0, "members");
    let members: Vec<String> = (0..STORED_MEMBERS)
        .map(|_| draw_member(&mut dice))
        .collect();

    for some in members.chunks(MEMBERS_PER_COMMAND) {
        send_command(redis, &format!("ZADD ranks {}", some.join(" "))).await?;
    }
    Ok(())
}
