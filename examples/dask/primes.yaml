# Count the primes below a million on the Dask cluster of cluster.yaml.
name: dask-primes
kind: batch
restartPolicy: Never
image: daskdev/dask
depends_on: [dask-worker]
resources:
  requests: {cpu: 100m, memory: 192Mi}
args:
  - python
  - -uc
  - |
    import math, operator, time
    from distributed import Client, as_completed

    def count_primes(start):
        time.sleep(0.5)  # leave time to break something
        numbers = range(max(start, 2), start + 10_000)
        return sum(all(n % d for d in range(2, math.isqrt(n) + 1)) for n in numbers)

    with Client("tcp://dask-scheduler:8786") as client:
        client.wait_for_workers(3)
        parts = client.map(count_primes, range(0, 1_000_000, 10_000))
        for done, _ in enumerate(as_completed(parts), 1):
            if done % 20 == 0:
                print(f"{done}% counted")
        while len(parts) > 1:  # the workers fetch each other's results to add them up
            parts = [*parts[2:], client.submit(operator.add, *parts[:2])]
        print("primes:", parts[0].result())
        print("transfers:", client.run(lambda dask_worker: dask_worker.state.transfer_incoming_count_total))
