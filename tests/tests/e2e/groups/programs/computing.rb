# A Sidekiq job that uses a third of a CPU until the key `finish` exists. Running this file submits it.
require "sidekiq"

class Computing
  include Sidekiq::Worker

  def perform
    store = Redis.new
    store.rpush("log", "started")
    until store.exists?("finish")
      deadline = cpu_time + 0.1
      nil while cpu_time < deadline
      sleep 0.2
    end
    store.rpush("log", "finished")
  end

  def cpu_time
    Process.clock_gettime(Process::CLOCK_THREAD_CPUTIME_ID)
  end
end

Computing.perform_async if $PROGRAM_NAME == __FILE__
