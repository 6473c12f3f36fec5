from examples.sharded.demo import main

main()
