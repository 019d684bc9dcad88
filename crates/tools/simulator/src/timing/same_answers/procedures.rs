//! Generates procedures. The functions that the rules call are in `prelude.lua`.

use super::grammar::Grammar;
use crate::randomness::Dice;

pub(super) const LIBRARY_NAME: &str = "random";
const PRELUDE: &str = include_str!("prelude.lua");

const GRAMMAR: Grammar = Grammar(&[
    ("user", USER_RULES),
    ("key", KEY_RULES),
    ("number", NUMBER_RULES),
    ("token", TOKEN_RULES),
    ("time", TIME_RULES),
    ("read", READ_RULES),
    ("statement", STATEMENT_RULES),
]);

const USER_RULES: &[&str] = &["user($literal)", "home", "user($number)", "user($number)"];
const KEY_RULES: &[&str] = &["key($user, 'k' .. $number % 3)"];
const NUMBER_RULES: &[&str] = &[
    "$literal",
    "math.random(100)",
    "math.floor(math.random() * 100)",
    "tonumber(string.sub(uuid(), 1, 2), 16)",
    "stored_number($key)",
    "evaluate($user, 'abs(random() % 100)')",
    "evaluate($user, '(SELECT n FROM t ORDER BY random() LIMIT 1)')",
    "(tonumber(redis.call('SRANDMEMBER', key($user, 'set'))) or 0)",
    "(tonumber(redis.call('ZRANDMEMBER', key($user, 'zset'))) or 0)",
    "(tonumber(redis.call('HRANDFIELD', key($user, 'hash'))) or 0)",
];
const TOKEN_RULES: &[&str] = &[
    "uuid()",
    "math.random(1000000000)",
    "evaluate($user, 'hex(randomblob(8))')",
];
const TIME_RULES: &[&str] = &[
    "now()",
    "os.time()",
    "os.date('!%H%M%S')",
    "os.clock()",
    "_time()",
    "sql_now($user)",
    "redis_now()",
    "redis.call('XADD', key($user, '~stream'), '*', 'field', 1)",
];
const READ_RULES: &[&str] = &[
    "note($number)",
    "note($token)",
    "note(kv.get($key))",
    "note(kv.ttl($key) ~= -1)",
    "note((kv.scan(key($user, 'k'))))",
    "note((kv.scan('made/', {limit = 3})))",
    "note((kv.scan('made/', {limit = 3, reverse = true})))",
    "note(kv.count(key($user, 'k')))",
    "note(query($user, 'SELECT token, n FROM t ORDER BY random() LIMIT 2'))",
    "note(redis.call('SRANDMEMBER', key($user, 'set'), -3))",
    "note(redis.call('LRANGE', key($user, 'list'), 0, 2))",
    "note(sql_now($user) == now() and redis_now() == now() and os.time() == now() // 1000)",
    "note(now() >= stored_number(key($user, '~stamp')))",
    "if math.random() < 0.5 then $read else $read end",
    "if $number % 2 == 0 then $read end",
];
const STATEMENT_RULES: &[&str] = &[
    "note(kv.incr($key, $number))",
    "$read",
    "$read",
    "kv.put($key, $number)",
    "note(kv.delete($key))",
    "note((kv.delete_range('made/', {limit = 2})))",
    "note(kv.persist($key))",
    "kv.put($key, $number, {ttl_ms = 1})",
    "do local name = $key kv.put(name, $number, {ttl_ms = 36000000}) note(kv.ttl(name)) end",
    "note(kv.incr('made/' .. $token))",
    "note(kv.put(key($user, 'order/' .. $token), $number, {if_absent = true}))",
    "timed($time, $number)",
    "timed($time, $number)",
    "stamp($user)",
    "note(execute($user, 'INSERT INTO t (n) VALUES (?) RETURNING token', $number).rows)",
    "note(execute($user, 'UPDATE t SET n = n + 1 WHERE random() % 2 = 0').affected_rows)",
    "execute($user, 'INSERT INTO crowded VALUES (?)', $number)",
    "note(redis.call('SPOP', key($user, 'set')))",
    "note(redis.call('SADD', key($user, 'set'), $number))",
    "note(redis.call('ZINCRBY', key($user, 'zset'), $number, $number))",
    "note(redis.call('RPUSH', key($user, 'list'), $token))",
    "note(redis.call('LMOVE', key($user, 'list'), key($user, 'list'), 'LEFT', 'RIGHT'))",
    "if math.random() < 0.5 then $statement else $statement end",
    "if $number % 2 == 0 then $statement end",
    "for _ = 1, $number % 3 do $statement end",
    "note((pcall(function() $statement error('caught') end)))",
    "if math.random() < 0.2 then error('gave up after ' .. $number) end",
];

/// How a generated procedure is run.
#[derive(Clone, Copy, Debug)]
pub(super) enum Trigger {
    Call,
    ReadOnlyCall,
    Message,
    Timer,
}

/// A generated procedure.
pub(super) struct Procedure {
    /// Its name within the library.
    pub(super) name: String,
    pub(super) trigger: Trigger,
    pub(super) source: String,
}

impl Procedure {
    pub(super) fn draw(dice: &mut Dice, name: String) -> Procedure {
        let trigger = dice.one_of(&[
            Trigger::Call,
            Trigger::Call,
            Trigger::Call,
            Trigger::ReadOnlyCall,
            Trigger::Message,
            Trigger::Timer,
        ]);

        let line = match trigger {
            Trigger::ReadOnlyCall => "    $read\n",
            Trigger::Call | Trigger::Message | Trigger::Timer => "    $statement\n",
        };
        let lines = line.repeat(dice.within(2..=6) as usize);
        let body = GRAMMAR.expand(dice, &lines);

        let declaration = match trigger {
            Trigger::Call => "",
            Trigger::ReadOnlyCall => "---@read_only\n",
            Trigger::Message => "---@on message\n",
            Trigger::Timer => "---@on timer\n",
        };
        let function = match trigger {
            Trigger::Call | Trigger::ReadOnlyCall => {
                format!("function {name}(home)\n    return answer({name}_body, home)\nend")
            }
            Trigger::Message | Trigger::Timer => format!(
                "function {name}(home, receipt)\n    handle({name}_body, home, receipt)\nend"
            ),
        };
        let source = format!(
            "\nlocal function {name}_body(home)\n{body}end\n\n\
             ---@procedure {name}\n{declaration}{function}\n"
        );

        Procedure {
            name,
            trigger,
            source,
        }
    }
}

/// Returns the source of a library with these procedures.
pub(super) fn library(procedures: &[Procedure]) -> String {
    let mut source = PRELUDE.to_owned();
    for procedure in procedures {
        source.push_str(&procedure.source);
    }
    source
}
