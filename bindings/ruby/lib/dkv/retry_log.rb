# frozen_string_literal: true

require_relative "latch"

module Dkv
  # Warns of each cause that keeps an endless retry loop from succeeding: once it has persisted, and
  # then once a minute. It also reports the recovery. Not thread-safe.
  class RetryLog
    PERSISTENT_AFTER = 2.0 # Failures that a leader election causes are over by this time.
    REMINDER_INTERVAL = 60.0

    # `action` completes the sentence "cannot ...". It must not contain a stored value.
    def initialize(action)
      @action = action
      @failing_since = nil
      @next_warning = {} # error code => time
    end

    def failing? = !@failing_since.nil?

    # `since` is when the failed attempt began, if its time counts as part of the outage.
    def record_failure(error, now = Deadline.now, since: now)
      @failing_since ||= since
      return if now < @next_warning.fetch(error.code, @failing_since + PERSISTENT_AFTER)

      @next_warning[error.code] = now + REMINDER_INTERVAL
      warn "dkv: cannot #{@action}, retrying: #{error.message}"
    end

    def record_success
      warn "dkv: able to #{@action} again" unless @next_warning.empty?
      @failing_since = nil
      @next_warning.clear
    end
  end
  private_constant :RetryLog
end
