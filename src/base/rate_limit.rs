//! The token bucket behind the rate limits on API requests, task dispatch and batch operations.
//!
//! [`TokenBucket`] is the lock-free core; its caller supplies the time and the [`Rate`] with every call.
//! [`RateLimiter`] adds a stored rate and a clock. Both support refunds and rate changes, and work in simulated time.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::Instant;

/// The refill rate and capacity of a [`TokenBucket`], both expressed as refill time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rate {
    /// Time to refill one token.
    token_nanos: u64,
    /// Time to refill an empty bucket. At least `token_nanos`.
    capacity_nanos: u64,
}

impl Rate {
    /// About 146 years. Keeps the arithmetic from saturating when a rate is almost zero.
    const TOKEN_NANOS_MAX: u64 = u64::MAX / 4;

    /// Returns a rate of `per_second` tokens, with capacity for `burst_seconds` of them and for at least one token.
    pub fn new(per_second: f64, burst_seconds: f64) -> Self {
        let token_nanos = ((1e9 / per_second) as u64).min(Self::TOKEN_NANOS_MAX);
        Self {
            token_nanos,
            capacity_nanos: ((burst_seconds * 1e9) as u64).max(token_nanos),
        }
    }
}

/// A lock-free token bucket that starts full.
///
/// Its only state is the time at which it will be full again (the generic cell rate algorithm). All times are
/// nanoseconds since an origin that the caller chooses. Passing a different [`Rate`] takes effect immediately, and
/// leaves that time unchanged.
#[derive(Debug, Default)]
pub struct TokenBucket {
    full_at: AtomicU64,
}

impl TokenBucket {
    /// Takes a token if one is available, and returns whether it did.
    pub fn try_take(&self, now: u64, rate: Rate) -> bool {
        let taken = self
            .full_at
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |full_at| {
                (Self::delay_nanos(full_at, now, rate) == 0).then(|| Self::after_take(full_at, now, rate))
            });
        taken.is_ok()
    }

    /// Returns one token to the bucket.
    pub fn refund(&self, rate: Rate) {
        self.update(|full_at| full_at.saturating_sub(rate.token_nanos));
    }

    /// Returns the time until a token is available.
    fn delay(&self, now: u64, rate: Rate) -> Duration {
        Duration::from_nanos(Self::delay_nanos(self.full_at.load(Ordering::Relaxed), now, rate))
    }

    /// Takes a token even if none is available yet, and returns the time until it may be used.
    fn reserve(&self, now: u64, rate: Rate) -> Duration {
        let full_at = self.update(|full_at| Self::after_take(full_at, now, rate));
        Duration::from_nanos(Self::delay_nanos(full_at, now, rate))
    }

    /// Returns the number of available tokens.
    fn tokens(&self, now: u64, rate: Rate) -> f64 {
        let missing_nanos = self.full_at.load(Ordering::Relaxed).saturating_sub(now);
        rate.capacity_nanos.saturating_sub(missing_nanos) as f64 / rate.token_nanos.max(1) as f64
    }

    /// Sets the number of available tokens, up to the capacity.
    fn set_tokens(&self, tokens: f64, now: u64, rate: Rate) {
        let missing_nanos = rate
            .capacity_nanos
            .saturating_sub((tokens * rate.token_nanos as f64).round() as u64);
        self.full_at.store(now.saturating_add(missing_nanos), Ordering::Relaxed);
    }

    /// Applies `change` to `full_at` atomically, and returns the previous value.
    fn update(&self, change: impl Fn(u64) -> u64) -> u64 {
        let (Ok(previous) | Err(previous)) = self
            .full_at
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |full_at| Some(change(full_at)));
        previous
    }

    fn after_take(full_at: u64, now: u64, rate: Rate) -> u64 {
        full_at.max(now).saturating_add(rate.token_nanos)
    }

    fn delay_nanos(full_at: u64, now: u64, rate: Rate) -> u64 {
        (Self::after_take(full_at, now, rate) - now).saturating_sub(rate.capacity_nanos)
    }
}

/// A [`TokenBucket`] with a stored rate. It starts full, and holds one second's worth of tokens (at least one).
#[derive(Debug)]
pub struct RateLimiter {
    origin: Instant,
    /// `None` if the rate is zero, which admits nothing.
    rate: Option<Rate>,
    bucket: TokenBucket,
}

impl RateLimiter {
    /// Shortest delay that is reported, so that callers do not spin.
    const DELAY_MIN: Duration = Duration::from_millis(1);
    /// Longest delay that is reported, so that callers notice a change of the rate.
    const DELAY_MAX: Duration = Duration::from_secs(10);

    /// Creates a limiter for `per_second` tokens per second. A rate of zero or less admits nothing.
    pub fn new(per_second: f64, now: Instant) -> Self {
        Self {
            origin: now,
            rate: Self::rate(per_second),
            bucket: TokenBucket::default(),
        }
    }

    /// Sets the capacity to `tokens` (at least one), until the rate is changed.
    pub fn with_burst(mut self, tokens: u64) -> Self {
        if let Some(rate) = &mut self.rate {
            rate.capacity_nanos = rate.token_nanos.saturating_mul(tokens.max(1));
        }
        self
    }

    /// Changes the rate. Tokens that have accumulated are kept, up to the new capacity.
    pub fn set_rate(&mut self, per_second: f64, now: Instant) {
        let now = self.nanos(now);
        let new = Self::rate(per_second);
        let old = std::mem::replace(&mut self.rate, new);
        if new != old
            && let Some(new) = new
        {
            self.bucket
                .set_tokens(old.map_or(0.0, |old| self.bucket.tokens(now, old)), now, new);
        }
    }

    /// Takes a token.
    ///
    /// # Errors
    /// If no token is available, returns how long to wait before trying again: between 1 ms and 10 s.
    pub fn take(&self, now: Instant) -> Result<(), Duration> {
        if self
            .rate
            .is_some_and(|rate| self.bucket.try_take(self.nanos(now), rate))
        {
            return Ok(());
        }
        Err(self.delay(now).unwrap_or(Self::DELAY_MIN))
    }

    /// Returns the delay that [`Self::take`] would report, or `None` if a token is available. Takes no token.
    pub fn delay(&self, now: Instant) -> Option<Duration> {
        let delay = self
            .rate
            .map_or(Self::DELAY_MAX, |rate| self.bucket.delay(self.nanos(now), rate));
        (!delay.is_zero()).then(|| delay.clamp(Self::DELAY_MIN, Self::DELAY_MAX))
    }

    /// Returns a token that was taken but not used.
    pub fn refund(&self) {
        if let Some(rate) = self.rate {
            self.bucket.refund(rate);
        }
    }

    /// Takes `tokens` even if they are not available. The limiter then admits nothing until the debt is paid off.
    pub fn charge(&self, tokens: u64, now: Instant) {
        if let Some(rate) = self.rate {
            let now = self.nanos(now);
            let cost = rate.token_nanos.saturating_mul(tokens);
            self.bucket.update(|full_at| full_at.max(now).saturating_add(cost));
        }
    }

    /// Returns `tokens` that [`Self::charge`] has taken.
    pub fn refund_charge(&self, tokens: u64) {
        if let Some(rate) = self.rate {
            let cost = rate.token_nanos.saturating_mul(tokens);
            self.bucket.update(|full_at| full_at.saturating_sub(cost));
        }
    }

    /// Returns whether it has all its tokens, and so behaves like a new limiter.
    pub fn is_full(&self, now: Instant) -> bool {
        self.bucket.full_at.load(Ordering::Relaxed) <= self.nanos(now)
    }

    /// Waits for a token and takes it. Callers are served in order of arrival. Never completes if the rate is zero.
    pub async fn acquire(&self) {
        let Some(rate) = self.rate else {
            return std::future::pending().await;
        };
        let delay = self.bucket.reserve(self.nanos(Instant::now()), rate);
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
    }

    fn rate(per_second: f64) -> Option<Rate> {
        (per_second > 0.0).then(|| Rate::new(per_second, 1.0))
    }

    fn nanos(&self, now: Instant) -> u64 {
        u64::try_from(now.saturating_duration_since(self.origin).as_nanos()).unwrap_or(u64::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn drain(limiter: &RateLimiter, now: Instant) -> usize {
        (0..1_000).take_while(|_| limiter.take(now).is_ok()).count()
    }

    #[test]
    fn admits_a_burst_then_reports_the_delay() {
        let start = Instant::now();
        let mut limiter = RateLimiter::new(2.0, start);
        assert_eq!(drain(&limiter, start), 2);
        assert_eq!(limiter.take(start), Err(Duration::from_millis(500)));
        assert_eq!(limiter.take(start + Duration::from_millis(500)), Ok(()));
        let later = start + Duration::from_secs(60);
        assert_eq!(drain(&limiter, later), 2, "the capacity is one second's worth");
        limiter.set_rate(0.0, later);
        assert_eq!(
            limiter.take(later + Duration::from_secs(60)),
            Err(Duration::from_secs(10)),
            "zero admits nothing"
        );
    }

    #[test]
    fn rate_change_keeps_accumulated_tokens() {
        let now = Instant::now();
        for (old, new, tokens) in [
            (3.0, 100.0, 3),
            (100.0, 3.0, 3),
            (0.1, 7.0, 1),
            (7.0, 0.1, 1),
            (0.0, 5.0, 0),
        ] {
            let mut limiter = RateLimiter::new(old, now);
            limiter.set_rate(new, now);
            assert_eq!(drain(&limiter, now), tokens, "{old} to {new}");
        }
    }

    #[test]
    fn refund_never_exceeds_the_capacity() {
        let now = Instant::now();
        let limiter = RateLimiter::new(2.0, now);
        limiter.refund();
        assert_eq!(limiter.delay(now), None);
        assert_eq!(drain(&limiter, now), 2);
        limiter.refund();
        assert_eq!(drain(&limiter, now), 1);
    }

    #[test]
    fn tiny_rate_admits_one_token() {
        let now = Instant::now();
        assert_eq!(drain(&RateLimiter::new(1e-30, now), now + Duration::from_secs(1)), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn acquire_waits_once_the_burst_is_used() {
        let start = Instant::now();
        let limiter = RateLimiter::new(10.0, start).with_burst(10);
        for _ in 0..10 {
            limiter.acquire().await;
        }
        assert_eq!(start.elapsed(), Duration::ZERO);
        for _ in 0..20 {
            limiter.acquire().await;
        }
        let elapsed = start.elapsed();
        assert!(
            (Duration::from_millis(1_990)..Duration::from_millis(2_010)).contains(&elapsed),
            "{elapsed:?}"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn acquire_supports_rates_below_one_per_second() {
        let start = Instant::now();
        let limiter = RateLimiter::new(0.5, start);
        limiter.acquire().await;
        limiter.acquire().await;
        assert_eq!(start.elapsed().as_secs(), 2);
    }
}
