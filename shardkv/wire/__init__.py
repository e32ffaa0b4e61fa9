"""What client and peer share on the wire. Each module imports only those before it.

The modules:

    limits        the limits of fields, and their checks
    client_ids    the ids of clients
    codes         the codes with which replies begin
    shard_copy    the format of a shard that moves
    protocol      the methods, and the encoding of commands
    put_batches   a faster codec for the command of `put_many`
    methods       who may call each method, and with which arguments
    replies       decodes replies into typed values
    arguments     checks a program's arguments before anything is sent
"""
