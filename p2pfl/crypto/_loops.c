/* The inner loops over words of 32, 16 or 8 bits. `loops.py` says what each computes, and why they are in C.
 *
 * Only arithmetic belongs here: no cipher, no parsing and no allocation. Only in `draw` an address depends on a value.
 * Keystreams come from libgcrypt, which is called for pieces so small that they never leave the first-level cache.
 * Each function checks the lengths of all its buffers before it touches one.
 */

#define Py_LIMITED_API 0x030E0000
#define PY_SSIZE_T_CLEAN
#include <Python.h>
#include <dlfcn.h>
#include <float.h>
#include <math.h>
#include <stdint.h>
#include <string.h>

#if __BYTE_ORDER__ != __ORDER_LITTLE_ENDIAN__ || FLT_EVAL_METHOD == 1 || FLT_EVAL_METHOD == 2 || defined(__FAST_MATH__)
#error "these loops would give other bits than numpy here"
#endif

/* Without AVX2 numpy is no slower, so there the module refuses to load. */
#ifdef __x86_64__
#define LOOP __attribute__((target("avx2"), noinline)) static
#define IS_SUPPORTED __builtin_cpu_supports("avx2")
#define WIDE_LOOP __attribute__((target("avx512f"), noinline)) static
#define IS_WIDE __builtin_cpu_supports("avx512f")
#define IS_AMD __builtin_cpu_is("amd")
#else
#define LOOP static
#define IS_SUPPORTED 1
#define WIDE_LOOP static
#define IS_WIDE 0
#define IS_AMD 0
#endif

/* Buffers may begin at any address. */
typedef uint64_t Long __attribute__((aligned(1)));
typedef uint32_t Word __attribute__((aligned(1)));
typedef uint16_t Half __attribute__((aligned(1)));
typedef float Value __attribute__((aligned(1)));

enum {
    LINE = 16,     /* words in a cache line */
    AHEAD = 512,   /* words that are requested from memory before they are needed */
    PARTS = 4,     /* what one pass adds */
    PRODUCTS = 16, /* CHECKSUMS in checksums.py */
    STRIP = 8,     /* rows that are multiplied at a time, each in a register */
    TILE = 64,     /* values that are decoded at a time */
    PIECE = 2048,  /* bytes that are masked at a time */
    MASKS = 16,    /* as in loops.py */
    BLOCK = 16,    /* bytes of a cipher's block */
    CTR = 6,       /* GCRY_CIPHER_MODE_CTR of gcrypt.h */
};

/* A loop is written once, and compiled for each size of words: its last argument, in bytes. */
#define INLINE __attribute__((always_inline)) static inline
#define BY_SIZE(size, loop, ...) \
    (size == 4 ? loop(__VA_ARGS__, 4) : size == 2 ? loop(__VA_ARGS__, 2) : loop(__VA_ARGS__, 1))

INLINE int32_t load(const void *words, Py_ssize_t i, int size) {
    if (size == 4) return (int32_t)((const Word *)words)[i];
    return size == 2 ? (int16_t)((const Half *)words)[i] : ((const int8_t *)words)[i];
}

INLINE void store(void *words, Py_ssize_t i, uint32_t word, int size) {
    if (size == 4) ((Word *)words)[i] = word;
    if (size == 2) ((Half *)words)[i] = (uint16_t)word;
    if (size == 1) ((uint8_t *)words)[i] = (uint8_t)word;
}

static int has_words(const Py_buffer *words, int size) {
    return (size == 1 || size == 2 || size == 4) && words->len % size == 0;
}

/* A hint that never faults, so it may point beyond a buffer. */
INLINE void prefetch(const void *words, Py_ssize_t index) {
    __builtin_prefetch((const void *)((uintptr_t)words + 4 * (uintptr_t)index));
}

/* The same, but not into the first-level cache, where it would displace what is still needed. */
INLINE void prefetch_far(const void *words, Py_ssize_t index) {
    __builtin_prefetch((const void *)((uintptr_t)words + 4 * (uintptr_t)index), 0, 2);
}

static PyObject *refuse(void) {
    PyErr_SetString(PyExc_ValueError, "the arguments do not fit each other");
    return NULL;
}

static PyObject *read_ahead(PyObject *Py_UNUSED(module), PyObject *arguments) {
    Py_buffer data;
    if (!PyArg_ParseTuple(arguments, "y*", &data)) return NULL;
    if (IS_AMD) {
        const volatile char *bytes = data.buf;
        Py_BEGIN_ALLOW_THREADS
        for (Py_ssize_t i = 0; i < data.len; i += 4 * LINE) (void)bytes[i];
        Py_END_ALLOW_THREADS
    }
    PyBuffer_Release(&data);
    Py_RETURN_NONE;
}

LOOP float magnitude_loop(const Word *values, Py_ssize_t count) {
    /* Without their signs, floats have the order of their bits, and NaN comes last. */
    uint32_t most = 0;
    for (Py_ssize_t i = 0; i < count; i++) most = Py_MAX(most, values[i] & INT32_MAX);
    float found;
    memcpy(&found, &most, sizeof found);
    return found;
}

static PyObject *magnitude(PyObject *Py_UNUSED(module), PyObject *arguments) {
    Py_buffer values;
    float found;
    if (!PyArg_ParseTuple(arguments, "y*", &values)) return NULL;
    Py_BEGIN_ALLOW_THREADS
    found = magnitude_loop(values.buf, values.len / 4);
    Py_END_ALLOW_THREADS
    PyBuffer_Release(&values);
    return PyFloat_FromDouble(found);
}

LOOP double distance_loop(const Value *left, const Value *right, Py_ssize_t count) {
    double squares[LINE] = {0}, total = 0;
    Py_ssize_t first = 0;
    for (; first + LINE <= count; first += LINE) {
        prefetch(left, first + AHEAD);
        prefetch(right, first + AHEAD);
#pragma GCC unroll 1 /* or it is unrolled instead of vectorized */
        for (int i = 0; i < LINE; i++) {
            double difference = left[first + i] - right[first + i];
            squares[i] += difference * difference;
        }
    }
    for (; first < count; first++) {
        double difference = left[first] - right[first];
        total += difference * difference;
    }
    for (int i = 0; i < LINE; i++) total += squares[i];
    return total;
}

static PyObject *distance(PyObject *Py_UNUSED(module), PyObject *arguments) {
    Py_buffer left, right;
    double total = 0;
    if (!PyArg_ParseTuple(arguments, "y*y*", &left, &right)) return NULL;
    int fits = left.len % 4 == 0 && right.len == left.len;
    if (fits) {
        Py_BEGIN_ALLOW_THREADS
        total = distance_loop(left.buf, right.buf, left.len / 4);
        Py_END_ALLOW_THREADS
    }
    PyBuffer_Release(&left);
    PyBuffer_Release(&right);
    return fits ? PyFloat_FromDouble(total) : refuse();
}

INLINE float rounded(float value, float factor, float largest) {
    float whole = rintf(value * factor);
    whole = whole < largest ? whole : largest; /* also NaN, whose conversion would be undefined */
    return whole > -largest ? whole : -largest;
}

INLINE void encode_words(void *out, const Value *values, Py_ssize_t count, float factor, float largest, int size) {
    for (Py_ssize_t i = 0; i < count; i++) store(out, i, (int32_t)rounded(values[i], factor, largest), size);
}

LOOP void encode_loop(void *out, const Value *values, Py_ssize_t count, float factor, float largest, int size) {
    BY_SIZE(size, encode_words, out, values, count, factor, largest);
}

static PyObject *encode(PyObject *Py_UNUSED(module), PyObject *arguments) {
    Py_buffer out, values;
    float factor, largest;
    int size;
    if (!PyArg_ParseTuple(arguments, "iw*y*ff", &size, &out, &values, &factor, &largest)) return NULL;
    int fits = has_words(&out, size) && values.len == out.len / size * 4 && largest >= 0 && largest < 0x1p31f;
    if (fits) {
        Py_BEGIN_ALLOW_THREADS
        encode_loop(out.buf, values.buf, out.len / size, factor, largest, size);
        Py_END_ALLOW_THREADS
    }
    PyBuffer_Release(&out);
    PyBuffer_Release(&values);
    return fits ? Py_NewRef(Py_None) : refuse();
}

LOOP void residual_loop(Value *values, Py_ssize_t count, float factor, float largest, double unit) {
    for (Py_ssize_t i = 0; i < count; i++) values[i] = (float)(values[i] - rounded(values[i], factor, largest) * unit);
}

static PyObject *residual(PyObject *Py_UNUSED(module), PyObject *arguments) {
    Py_buffer values;
    float factor, largest;
    double unit;
    if (!PyArg_ParseTuple(arguments, "w*ffd", &values, &factor, &largest, &unit)) return NULL;
    Py_BEGIN_ALLOW_THREADS
    residual_loop(values.buf, values.len / 4, factor, largest, unit);
    Py_END_ALLOW_THREADS
    PyBuffer_Release(&values);
    Py_RETURN_NONE;
}

LOOP void add_loop(Word *total, Py_ssize_t count, const Py_buffer *parts, const uint32_t *signs, int used) {
    /* A missing part is another one again, with the sign 0. */
    const Word *a = parts[0].buf, *b = parts[1 % used].buf, *c = parts[2 % used].buf, *d = parts[3 % used].buf;
    uint32_t sign_a = signs[0], sign_b = signs[1], sign_c = signs[2], sign_d = signs[3];
    if (used == 1)
        for (Py_ssize_t i = 0; i < count; i++) total[i] += sign_a * a[i];
    else
        for (Py_ssize_t i = 0; i < count; i++) total[i] += sign_a * a[i] + sign_b * b[i] + sign_c * c[i] + sign_d * d[i];
}

static PyObject *add(PyObject *Py_UNUSED(module), PyObject *arguments) {
    Py_buffer total, parts[PARTS];
    uint32_t signs[PARTS] = {0};
    if (!PyArg_ParseTuple(arguments, "w*(Iy*)|(Iy*)(Iy*)(Iy*)", &total, &signs[0], &parts[0], &signs[1], &parts[1],
                          &signs[2], &parts[2], &signs[3], &parts[3]))
        return NULL;
    int used = (int)PyTuple_Size(arguments) - 1, fits = total.len % 4 == 0;
    for (int part = 0; part < used; part++) fits = fits && parts[part].len == total.len;
    if (fits) {
        Py_BEGIN_ALLOW_THREADS
        add_loop(total.buf, total.len / 4, parts, signs, used);
        Py_END_ALLOW_THREADS
    }
    PyBuffer_Release(&total);
    for (int part = 0; part < used; part++) PyBuffer_Release(&parts[part]);
    return fits ? Py_NewRef(Py_None) : refuse();
}

/* The functions of gcrypt.h, which need not be there when this file is compiled. Set once, by `bind`. */
static struct Library {
    unsigned (*open)(void **handle, int algorithm, int mode, unsigned flags);
    unsigned (*setkey)(void *handle, const void *key, size_t length);
    unsigned (*setctr)(void *handle, const void *counter, size_t length);
    unsigned (*encrypt)(void *handle, void *out, size_t room, const void *in, size_t length);
    void (*close)(void *handle);
} gcrypt;

static PyObject *bind(PyObject *Py_UNUSED(module), PyObject *arguments) {
    const char *name;
    if (!PyArg_ParseTuple(arguments, "s", &name)) return NULL;
    void *library = dlopen(name, RTLD_NOW | RTLD_NOLOAD);
    if (!library) Py_RETURN_FALSE;
    struct Library found = {dlsym(library, "gcry_cipher_open"), dlsym(library, "gcry_cipher_setkey"),
                            dlsym(library, "gcry_cipher_setctr"), dlsym(library, "gcry_cipher_encrypt"),
                            dlsym(library, "gcry_cipher_close")};
    if (!found.open || !found.setkey || !found.setctr || !found.encrypt || !found.close) Py_RETURN_FALSE;
    if (!gcrypt.open) gcrypt = found;
    return PyBool_FromLong(gcrypt.open == found.open);
}

INLINE void add_stream(void *restrict words, const void *restrict stream, Py_ssize_t count, int is_added, int size) {
    if (is_added)
        for (Py_ssize_t i = 0; i < count; i++)
            store(words, i, (uint32_t)load(words, i, size) + load(stream, i, size), size);
    else
        for (Py_ssize_t i = 0; i < count; i++)
            store(words, i, (uint32_t)load(words, i, size) - load(stream, i, size), size);
}

INLINE unsigned mask_words(char *out, const Value *values, Py_ssize_t count, float factor, float largest,
                           void *const *ciphers, const char *is_added, int used, int size) {
    static const _Alignas(4 * LINE) char zeros[PIECE];
    _Alignas(4 * LINE) char stream[PIECE];
    const int piece = PIECE / size;
    for (Py_ssize_t first = 0; first < count; first += piece) {
        Py_ssize_t length = Py_MIN(piece, count - first);
        char *words = out + first * size;
        if (values) encode_loop(words, values + first, length, factor, largest, size);
        for (int each = 0, line = 0; each < used; each++) {
            /* The next piece comes from memory while the cipher works. */
            for (; line * used < (each + 1) * piece; line += LINE) {
                prefetch(words, PIECE / 4 + line * size / 4);
                if (values) prefetch(values, first + piece + line);
            }
            unsigned error = gcrypt.encrypt(ciphers[each], stream, size * length, zeros, size * length);
            if (error) return error;
            add_stream(words, stream, length, is_added[each], size);
        }
    }
    return 0;
}

LOOP unsigned mask_loop(char *out, const Value *values, Py_ssize_t count, float factor, float largest,
                        void *const *ciphers, const char *is_added, int used, int size) {
    return BY_SIZE(size, mask_words, out, values, count, factor, largest, ciphers, is_added, used);
}

static PyObject *mask(PyObject *Py_UNUSED(module), PyObject *arguments) {
    Py_buffer out, values = {0};
    const char *keys, *is_added, *counter;
    Py_ssize_t keys_length, used, counter_length;
    int size, algorithm;
    float factor = 0, largest = 0;
    unsigned error = 0;
    if (!PyArg_ParseTuple(arguments, "iw*iy#y#y#|y*ff", &size, &out, &algorithm, &keys, &keys_length, &is_added, &used,
                          &counter, &counter_length, &values, &factor, &largest))
        return NULL;
    int fits = gcrypt.open && has_words(&out, size) && used > 0 && used <= MASKS && keys_length % used == 0 &&
               counter_length == BLOCK && (!values.obj || values.len == out.len / size * 4) && largest >= 0 &&
               largest < 0x1p31f;
    if (fits) {
        void *ciphers[MASKS] = {0};
        Py_ssize_t length = keys_length / used;
        Py_BEGIN_ALLOW_THREADS
        for (int each = 0; each < used && !error; each++) {
            error = gcrypt.open(&ciphers[each], algorithm, CTR, 0);
            if (!error) error = gcrypt.setkey(ciphers[each], keys + each * length, length);
            if (!error) error = gcrypt.setctr(ciphers[each], counter, BLOCK);
        }
        if (!error)
            error = mask_loop(out.buf, values.buf, out.len / size, factor, largest, ciphers, is_added, (int)used, size);
        for (int each = 0; each < used && ciphers[each]; each++) gcrypt.close(ciphers[each]); /* erases the key */
        Py_END_ALLOW_THREADS
    }
    PyBuffer_Release(&out);
    PyBuffer_Release(&values);
    if (error) return PyErr_Format(PyExc_RuntimeError, "libgcrypt failed with error %u", error & 0xFFFF);
    return fits ? Py_NewRef(Py_None) : refuse();
}

#define MULTIPLY_LOOP(TARGET, name, Unaligned, Lane, REGISTER)                                                    \
    TARGET void name(Unaligned *restrict total, const uint8_t *left, const Unaligned *restrict words,             \
                     Py_ssize_t count, Py_ssize_t width, Py_ssize_t stride) {                                     \
        typedef Lane Lanes __attribute__((vector_size(REGISTER)));                                                \
        typedef Lanes Words __attribute__((aligned(1), may_alias));                                               \
        const Py_ssize_t size = sizeof(Lane), lanes = REGISTER / size, strip = STRIP * width;                     \
        for (; width % lanes == 0 && count >= strip; count -= strip, words += strip, left += STRIP * PRODUCTS) {  \
            Lane factors[STRIP * PRODUCTS];                                                                       \
            Lanes rows[STRIP];                                                                                    \
            for (int i = 0; i < STRIP * PRODUCTS; i++) factors[i] = left[i];                                      \
            for (Py_ssize_t i = 0; i < width; i += lanes) {                                                       \
                for (int line = 0; line < STRIP * REGISTER / 4; line += LINE)                                     \
                    prefetch_far(words, (strip + i * STRIP) * size / 4 + line);                                   \
                for (int row = 0; row < STRIP; row++) rows[row] = *(const Words *)(words + row * width + i);      \
                for (int product = 0; product < PRODUCTS; product++) {                                            \
                    Lanes sum = {0};                                                                              \
                    for (int row = 0; row < STRIP; row++) sum += factors[row * PRODUCTS + product] * rows[row];   \
                    *(Words *)(total + product * stride + i) += sum;                                              \
                }                                                                                                 \
            }                                                                                                     \
        }                                                                                                         \
        for (Py_ssize_t first = 0; first < count; first += width, left += PRODUCTS)                               \
            for (int product = 0; product < PRODUCTS; product++)                                                  \
                for (Py_ssize_t i = 0; i < Py_MIN(width, count - first); i++)                                     \
                    total[product * stride + i] += left[product] * words[first + i];                              \
    }

MULTIPLY_LOOP(LOOP, multiply_words, Word, uint32_t, 32)
MULTIPLY_LOOP(LOOP, multiply_halves, Half, uint16_t, 32)
MULTIPLY_LOOP(WIDE_LOOP, multiply_words_wide, Word, uint32_t, 64)

static PyObject *multiply(PyObject *Py_UNUSED(module), PyObject *arguments) {
    Py_buffer total, left, words;
    Py_ssize_t width;
    int size;
    if (!PyArg_ParseTuple(arguments, "iw*y*y*n", &size, &total, &left, &words, &width)) return NULL;
    int fits = size > 1 && has_words(&words, size);
    Py_ssize_t stride = fits ? total.len / (size * PRODUCTS) : 0, count = fits ? words.len / size : 0;
    fits = fits && width > 0 && width <= stride && total.len % (size * PRODUCTS) == 0 && left.len % PRODUCTS == 0 &&
           left.len / PRODUCTS == (count + width - 1) / width;
    if (fits) {
        Py_BEGIN_ALLOW_THREADS
        int is_wide = IS_WIDE && width % LINE == 0;
        if (size == 4 && is_wide) multiply_words_wide(total.buf, left.buf, words.buf, count, width, stride);
        if (size == 4 && !is_wide) multiply_words(total.buf, left.buf, words.buf, count, width, stride);
        if (size == 2) multiply_halves(total.buf, left.buf, words.buf, count, width, stride);
        Py_END_ALLOW_THREADS
    }
    PyBuffer_Release(&total);
    PyBuffer_Release(&left);
    PyBuffer_Release(&words);
    return fits ? Py_NewRef(Py_None) : refuse();
}

INLINE double decode_words(Value *out, const void *words, const Value *own, const Value *base, const Value *units,
                           Py_ssize_t count, int limit, double step, int size) {
    /* The compiler may not reorder one sum of floats, but it can compute many side by side. */
    double squares[TILE] = {0}, distance = 0;
    for (Py_ssize_t first = 0; first < count; first += TILE) {
        for (int i = 0; i < TILE; i += LINE) {
            prefetch(words, (first + i) * size / 4 + AHEAD);
            prefetch(own, first + AHEAD + i);
        }
        Py_ssize_t length = Py_MIN(TILE, count - first);
        for (Py_ssize_t i = 0; i < length; i++) {
            int32_t word = load(words, first + i, size);
            word = Py_MIN(word, limit);
            double decoded = Py_MAX(word, -limit) * step, difference = own[first + i] - decoded;
            if (units) difference *= units[first + i], decoded *= units[first + i];
            if (base) decoded += base[first + i];
            squares[i] += difference * difference;
            out[first + i] = (float)decoded;
        }
    }
    for (int i = 0; i < TILE; i++) distance += squares[i];
    return distance;
}

LOOP double decode_loop(Value *out, const void *words, const Value *own, const Value *base, const Value *units,
                        Py_ssize_t count, int limit, double step, int size) {
    return BY_SIZE(size, decode_words, out, words, own, base, units, count, limit, step);
}

static PyObject *decode(PyObject *Py_UNUSED(module), PyObject *arguments) {
    Py_buffer out, words, own, base = {0}, units = {0};
    int size, limit;
    double step, distance = 0;
    if (!PyArg_ParseTuple(arguments, "iw*y*y*id|z*z*", &size, &out, &words, &own, &limit, &step, &base, &units))
        return NULL;
    int fits = has_words(&words, size) && out.len == words.len / size * 4 && own.len == out.len && limit >= 0 &&
               (!base.buf || base.len == out.len) && (!units.buf || units.len == out.len);
    if (fits) {
        Py_BEGIN_ALLOW_THREADS
        distance = decode_loop(out.buf, words.buf, own.buf, base.buf, units.buf, out.len / 4, limit, step, size);
        Py_END_ALLOW_THREADS
    }
    PyBuffer_Release(&out);
    PyBuffer_Release(&words);
    PyBuffer_Release(&own);
    PyBuffer_Release(&base);
    PyBuffer_Release(&units);
    return fits ? PyFloat_FromDouble(distance) : refuse();
}

LOOP int draw_loop(Long *restrict out, const Long *higher, const Half *columns, const Long *uniform, const Long *high,
                   const Half *alias, Py_ssize_t count, Py_ssize_t last, uint64_t base, uint64_t tail) {
    int has_tie = 0;
    for (Py_ssize_t i = 0; i < count; i++) {
        uint64_t column = columns[i] & last, threshold = high[column], other = alias[column];
        uint64_t is_below = -(uint64_t)(uniform[i] < threshold); /* A branch would be mispredicted half of the time. */
        out[i] = higher[i] * base + (other ^ ((column ^ other) & is_below)) - tail;
        has_tie |= uniform[i] == threshold;
    }
    return has_tie;
}

static PyObject *draw(PyObject *Py_UNUSED(module), PyObject *arguments) {
    Py_buffer out, higher, columns, uniform, high, alias;
    int base, tail, has_tie = 0;
    if (!PyArg_ParseTuple(arguments, "w*y*y*y*y*y*ii", &out, &higher, &columns, &uniform, &high, &alias, &base, &tail))
        return NULL;
    Py_ssize_t count = out.len / 8, size = high.len / 8;
    int fits = higher.len == 8 * count && columns.len == 2 * count && uniform.len == 8 * count && size > 0 &&
               alias.len == 2 * size;
    if (fits) {
        Py_BEGIN_ALLOW_THREADS
        has_tie = draw_loop(out.buf, higher.buf, columns.buf, uniform.buf, high.buf, alias.buf, count, size - 1, base,
                            tail);
        Py_END_ALLOW_THREADS
    }
    PyBuffer_Release(&out);
    PyBuffer_Release(&higher);
    PyBuffer_Release(&columns);
    PyBuffer_Release(&uniform);
    PyBuffer_Release(&high);
    PyBuffer_Release(&alias);
    return fits ? PyBool_FromLong(!has_tie) : refuse();
}

static PyMethodDef functions[] = {
    {"read_ahead", read_ahead, METH_VARARGS, NULL},
    {"magnitude", magnitude, METH_VARARGS, NULL},
    {"distance", distance, METH_VARARGS, NULL},
    {"encode", encode, METH_VARARGS, NULL},
    {"residual", residual, METH_VARARGS, NULL},
    {"add", add, METH_VARARGS, NULL},
    {"bind", bind, METH_VARARGS, NULL},
    {"mask", mask, METH_VARARGS, NULL},
    {"multiply", multiply, METH_VARARGS, NULL},
    {"decode", decode, METH_VARARGS, NULL},
    {"draw", draw, METH_VARARGS, NULL},
    {NULL, NULL, 0, NULL},
};

static PyModuleDef definition = {PyModuleDef_HEAD_INIT, .m_name = "p2pfl.crypto._loops", .m_methods = functions};

PyMODINIT_FUNC PyInit__loops(void) {
    if (IS_SUPPORTED) return PyModuleDef_Init(&definition);
    PyErr_SetString(PyExc_ImportError, "this processor has no AVX2");
    return NULL;
}
