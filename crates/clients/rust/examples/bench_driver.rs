//! Does the works of `scripts/bench/features` through this client.
//! `scripts/bench/interfaces/requests.py` says what a driver does.

use std::error::Error;
use std::io::Write as _;
use std::time::{Duration, Instant};

use cirrus_client::{Client, ClientConfig, LuaValue};

const REPETITIONS_MIN: usize = 3;
const DURATION_MIN: Duration = Duration::from_millis(500);
const SELECT: &str = "SELECT id, name, amount FROM t";
const UPDATE: &str = "UPDATE t SET amount = amount + 1 WHERE id = 1";

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// Each work is a method, which returns the number of its items.
struct Driver {
    client: Client,
    size: usize,
    position: String,
}

impl Driver {
    async fn put(&self) -> Result<usize> {
        self.client.put("value", vec![b'x'; self.size]).await?;
        Ok(self.size)
    }

    async fn get(&self) -> Result<usize> {
        Ok(self.client.get("value").await?.unwrap_or_default().len())
    }

    async fn scan(&self) -> Result<usize> {
        Ok(self.client.scan_prefix("key/").collect().await?.len())
    }

    async fn call(&self) -> Result<usize> {
        let numbers = LuaValue::List((0..self.size as i64).map(LuaValue::Integer).collect());
        let result = self.client.call("bench.echo", "key", [numbers]).await?;
        Ok(result.as_list().unwrap_or_default().len())
    }

    async fn insert(&self) -> Result<usize> {
        let size = self.size as i64;
        let rows = (0..size).map(|number| (format!("name {}", number * 7919 % size), number));
        let database = self.client.database("bench", "inserts");
        Ok(database.insert_many("t", &["name", "amount"], rows).await? as usize)
    }

    async fn query(&self) -> Result<usize> {
        let database = self.client.database("bench", "rows");
        Ok(database.query(SELECT, ()).await?.len())
    }

    async fn watch(&self) -> Result<usize> {
        let mut watch = self.client.watch_from("key/", &self.position).await?;
        let mut count = 0;
        while count < self.size {
            count += watch.next().await?.len();
        }
        Ok(count)
    }

    async fn live(&self) -> Result<usize> {
        let database = self.client.database("bench", "rows");
        let mut results = database.live(SELECT, ());
        results.next().await?;
        database.execute(UPDATE, ()).await?;
        Ok(results.next().await?.len())
    }

    async fn repeat(&self, work: &str) -> Result<Duration> {
        let began = Instant::now();
        let count = match work {
            "put" => self.put().await?,
            "get" => self.get().await?,
            "scan" => self.scan().await?,
            "call" => self.call().await?,
            "insert" => self.insert().await?,
            "query" => self.query().await?,
            "watch" => self.watch().await?,
            "live" => self.live().await?,
            _ => return Err(format!("there is no work {work:?}").into()),
        };
        let duration = began.elapsed();

        if count != self.size {
            return Err(format!("{work} has {count} items instead of {}", self.size).into());
        }
        Ok(duration)
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [grpc_address, _http_address, work, size, position] = &arguments[..] else {
        return Err("the arguments are GRPC_ADDRESS HTTP_ADDRESS WORK SIZE POSITION".into());
    };
    let driver = Driver {
        client: Client::connect(ClientConfig::new([grpc_address.as_str()])).await?,
        size: size.parse()?,
        position: position.clone(),
    };

    driver.repeat(work).await?;
    let began = Instant::now();
    let mut durations = Vec::new();
    while durations.len() < REPETITIONS_MIN || began.elapsed() < DURATION_MIN {
        durations.push(driver.repeat(work).await?);
    }

    durations.sort_unstable();
    let median = durations[durations.len() / 2];
    writeln!(std::io::stdout(), "{}", median.as_secs_f64())?;
    Ok(())
}
