use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use super::*;

const ACCOUNT: &str = "AUTH_test";
const KIB: usize = 1024;

fn rule(requests: u64, bytes: usize) -> Rule {
    Rule {
        name: "test".into(),
        requests_per_second: NonZeroU64::new(requests),
        bytes_per_second: NonZeroU64::new(bytes as u64),
    }
}

fn of_account(rule: Rule) -> HashMap<Subject, Rule> {
    HashMap::from([(Subject::Account(ACCOUNT.into()), rule)])
}

fn table(rules: HashMap<Subject, Rule>) -> Arc<RateLimits> {
    let limits = Arc::new(RateLimits::default());
    limits.replace(rules);
    limits
}

async fn request(limits: &Arc<RateLimits>, key: &str) -> Result<Arc<Ticket>, SlowDown> {
    let ticket = Ticket::new(limits.clone());
    let handler = async {
        note_access_key(key);
        let first = charge(ACCOUNT).await;
        assert_eq!(charge(ACCOUNT).await, first);
        first
    };
    TICKET.scope(ticket.clone(), handler).await?;
    Ok(ticket)
}

/// How many of 100 simultaneous requests are admitted.
async fn flood(limits: &Arc<RateLimits>, key: &str) -> usize {
    join_all((0..100).map(|_| request(limits, key))).await.into_iter().flatten().count()
}

async fn transfer(ticket: Arc<Ticket>, length: usize) {
    let content: Vec<u8> = (0..length).map(|index| (index % 251) as u8).collect();
    let mut body = RequestBody::throttled(Throttled::new(RequestBody::full(content.clone()), ticket));
    let mut received: Vec<u8> = Vec::new();
    while let Some(data) = body.data().await {
        received.extend_from_slice(&data.unwrap());
        assert_eq!(body.length(), Some((length - received.len()) as u64));
    }
    assert_eq!(received, content);
}

#[tokio::test(start_paused = true)]
async fn a_flood_gets_one_burst_and_a_bounded_wait() {
    let limits = table(of_account(rule(10, 0)));
    sleep(Duration::from_secs(60)).await;

    let start = Instant::now();
    assert_eq!(flood(&limits, "key").await, 30);
    assert_eq!(start.elapsed().as_secs(), 2);

    limits.replace(of_account(rule(10, 0)));
    assert_eq!(flood(&limits, "key").await, 20, "a reload grants no new burst");
}

#[tokio::test(start_paused = true)]
async fn refused_requests_of_a_key_cost_its_account_nothing() {
    let mut rules = of_account(rule(10, 0));
    rules.insert(Subject::AccessKey("slow".into()), rule(1, 0));
    let limits = table(rules);
    assert_eq!(tokio::join!(flood(&limits, "slow"), flood(&limits, "other")), (3, 27));
}

#[tokio::test(start_paused = true)]
async fn bodies_share_the_byte_rate() {
    let limits = table(of_account(rule(0, 64 * KIB)));
    let first = request(&limits, "key").await.unwrap();
    let second = request(&limits, "key").await.unwrap();

    let start = Instant::now();
    tokio::join!(transfer(first, 320 * KIB), transfer(second, 320 * KIB));
    assert_eq!(start.elapsed().as_secs(), 9);
}

#[tokio::test(start_paused = true)]
async fn bytes_before_the_admission_are_charged_with_it() {
    let limits = table(of_account(rule(0, KIB)));
    let form = Ticket::new(limits.clone());
    transfer(form.clone(), 10 * KIB).await;
    assert!(request(&limits, "key").await.is_ok());

    TICKET.scope(form, charge(ACCOUNT)).await.unwrap();
    assert!(request(&limits, "key").await.is_err());
}

#[tokio::test(start_paused = true)]
async fn removing_a_limit_releases_a_running_transfer() {
    let limits = table(of_account(rule(0, KIB)));
    let ticket = request(&limits, "key").await.unwrap();
    let remove = async {
        sleep(Duration::from_secs(3)).await;
        limits.replace(HashMap::new());
    };

    let start = Instant::now();
    tokio::join!(transfer(ticket, 100 * KIB), remove);
    assert_eq!(start.elapsed().as_secs(), 3);
}

/// Reads the body, and then works for this long.
struct Working(Duration);

#[async_trait::async_trait]
impl Front for Working {
    fn name(&self) -> &'static str {
        "test"
    }

    async fn handle(&self, request: Request<RequestBody>, _: RequestContext) -> Response<ResponseBody> {
        charge(ACCOUNT).await.unwrap();
        let mut body = request.into_body();
        while body.data().await.is_some() {}
        sleep(self.0).await;
        Response::new(crate::http::empty())
    }
}

#[tokio::test(start_paused = true)]
async fn only_the_time_outside_the_limits_counts_towards_a_slow_request() {
    let work = Duration::from_millis(100);
    for limit in [rule(1, 0), rule(0, 64 * KIB)] {
        let front = table(of_account(limit)).enforce(Arc::new(Working(work)));
        let upload = || {
            let context = RequestContext { id: "id".into(), peer: "127.0.0.1:1".parse().unwrap() };
            front.handle(Request::new(RequestBody::full(vec![0u8; 128 * KIB])), context)
        };
        upload().await;

        let start = Instant::now();
        let delay = delay_of(&upload().await);
        assert!(delay > 5 * work, "{delay:?}");
        // Timers are rounded up to milliseconds.
        assert!(start.elapsed().abs_diff(delay + work) <= Duration::from_millis(2), "{delay:?}");
    }
}
